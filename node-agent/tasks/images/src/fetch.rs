//! Decides whether an image has to be fetched, and from where. Tasks that want the same image share one pull.

use crate::blob::sha256;
use crate::budget::{Budget, Progress};
use crate::error::{Error, FetchError};
use crate::image::{Image, RunConfig, now_ns};
use crate::load::load;
use crate::pull::{Destination, Staged, digest, pull, resolve};
use crate::pushed::{self, Origin};
use crate::registry::{Repository, host_of, url_of};
use crate::store::{Lease, PULLS, Store};
use docker_client::{Auth, RegistryCredentials};
use oci_spec::distribution::Reference;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use url::Url;
use usertext::one_line;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a task that has a local image waits to hear whether that is current.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer timeouts are cut to this, so that a deadline can be computed.
const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Debug, Default)]
pub struct Request {
    pub name: String,
    pub origin: Origin,
    /// The namespace of the task. `None` for an operator.
    pub namespace: Option<String>,
    /// The task's own credentials. What they fetch is only for its namespace.
    pub auth: Option<Auth>,
    /// For tasks without credentials, and for mirrors. What these fetch is for all namespaces.
    pub node_credentials: RegistryCredentials,
    /// Continue without credentials if they are refused, or cannot be read.
    pub auth_soft_fail: bool,
    /// Ask the registry even if the store has the image, and fail if that does not work.
    pub force: bool,
    pub timeout: Duration,
    /// An archive to load instead of pulling. Its image is only for the task's namespace.
    pub archive: Option<File>,
    /// An engine removes images that were unused for so long. Here that happens only if the disk is full, but their tags
    /// are resolved again. `None` keeps them.
    pub remove_unused_after: Option<Duration>,
}

#[derive(Debug)]
pub struct Fetched {
    pub lease: Lease,
    /// Why the image may be outdated.
    pub warning: Option<String>,
}

/// One call of [`Store::fetch`], on its own thread.
struct Fetch {
    store: Store,
    request: Request,
    name: Reference,
    progress: Arc<Progress>,
    deadline: Instant,
    /// What the name has referred to so far, if the store has that.
    local: Option<Image>,
    /// Closed when the caller has given up.
    caller: oneshot::Sender<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    Image,
    /// Nothing is staged but the digest.
    Digest,
}

impl Store {
    /// Returns the image, which is pulled or loaded if necessary. Dropping the future cancels that.
    ///
    /// The work has a thread of its own, because decrypting and hashing would delay the caller's other tasks.
    pub async fn fetch(&self, request: Request, progress: Arc<Progress>) -> Result<Fetched, FetchError> {
        self.on_own_thread(request, progress, Fetch::run).await
    }

    /// Asks the mirrors and the registry for the digest that the name has now, and pulls nothing.
    pub async fn resolve(&self, request: Request) -> Result<String, FetchError> {
        self.on_own_thread(request, Arc::default(), |mut fetch| Ok(fetch.stage(Goal::Digest)?.0.digest)).await
    }

    async fn on_own_thread<T: Send + 'static>(
        &self,
        request: Request,
        progress: Arc<Progress>,
        run: fn(Fetch) -> Result<T, Error>,
    ) -> Result<T, FetchError> {
        let image = request.name.clone();
        let store = self.clone();
        let (caller, _is_waiting) = oneshot::channel();
        let (reply, result) = oneshot::channel();
        let span = tracing::Span::current();
        let work = move || {
            let _entered = span.enter();
            let fetched = Fetch::new(store, request, progress, caller).and_then(run);
            // The caller may be gone.
            let _ = reply.send(fetched);
        };
        let thread_failed = |error| Error::io("run a thread for", &self.settings().root)(error);
        let fetched = match std::thread::Builder::new().name("image".to_owned()).spawn(work) {
            Ok(_) => result.await.unwrap_or_else(|_| Err(thread_failed(io::Error::other("it panicked")))),
            Err(error) => Err(thread_failed(error)),
        };
        fetched.map_err(|cause| FetchError { image, cause })
    }
}

impl Fetch {
    fn new(
        store: Store,
        request: Request,
        progress: Arc<Progress>,
        caller: oneshot::Sender<()>,
    ) -> Result<Self, Error> {
        let name = request.name.parse::<Reference>().map_err(|error| Error::InvalidName(error.to_string()))?;
        let deadline = Instant::now() + request.timeout.min(TIMEOUT_MAX);
        Ok(Self { store, request, name, progress, deadline, local: None, caller })
    }

    fn run(mut self) -> Result<Fetched, Error> {
        let began_ns = now_ns();
        if let Some(lease) = self.fetch_if_pushed(began_ns)? {
            return Ok(Fetched { lease, warning: None });
        }
        let may_have_moved = self.may_have_moved();
        // The lease also keeps the image's layers for the pull.
        let local = match self.find_local() {
            Some(lease) if !self.request.force && !may_have_moved => return Ok(Fetched { lease, warning: None }),
            local => local,
        };
        self.local = local.as_ref().map(|lease| lease.image.clone());
        match (self.fetch_once(began_ns), local) {
            (Ok(lease), _) => Ok(Fetched { lease, warning: None }),
            (Err(error), Some(lease)) if !self.request.force => {
                let warning = format!("using the local image, which may be outdated: {}", one_line(&error));
                Ok(Fetched { lease, warning: Some(warning) })
            }
            (Err(error), _) => Err(error),
        }
    }

    /// `None` if the image is that of a registry or an archive.
    fn fetch_if_pushed(&mut self, began_ns: u64) -> Result<Option<Lease>, Error> {
        let earlier = || self.store.find(&self.pushed_name(), self.request.namespace.as_deref());
        match &self.request.origin {
            _ if self.request.archive.is_some() => Ok(None),
            // A digest means the same image even if the servers have lost its record.
            Origin::Registry => Ok(self.name.digest().and_then(|_| earlier())),
            Origin::Pushed { .. } => self.find_local().map_or_else(|| self.fetch_once(began_ns), Ok).map(Some),
            Origin::Unknown(reason) => match earlier() {
                None if self.find_local().is_none() => Err(Error::UnknownOrigin(reason.clone())),
                earlier => Ok(earlier),
            },
        }
    }

    /// No image of a registry can have this name in the store.
    fn pushed_name(&self) -> String {
        let whole = self.name.whole();
        format!("{} (pushed)", whole.strip_prefix("docker.io/library/").unwrap_or(&whole))
    }

    fn pushed_id(&self) -> Option<&str> {
        match &self.request.origin {
            Origin::Pushed { id, .. } if self.request.archive.is_none() => Some(id),
            _ => None,
        }
    }

    fn stored_name(&self) -> String {
        if self.pushed_id().is_some() { self.pushed_name() } else { self.name.whole() }
    }

    fn may_have_moved(&self) -> bool {
        let has_expired = |delay| {
            let unused_for = self.store.unused_for(&self.name.whole(), self.request.namespace.as_deref());
            unused_for.is_some_and(|unused_for| unused_for >= delay)
        };
        let is_latest = self.name.tag().is_none_or(|tag| tag == "latest");
        self.name.digest().is_none() && (is_latest || self.request.remove_unused_after.is_some_and(has_expired))
    }

    fn find_local(&self) -> Option<Lease> {
        let namespace = self.request.namespace.as_deref();
        let by_digest = || self.store.find_by_digest(self.name.digest()?, namespace);
        let found = self.store.find(&self.stored_name(), namespace).or_else(by_digest);
        found.filter(|lease| self.pushed_id().is_none_or(|id| lease.image.digest.ends_with(id)))
    }

    /// Fetches the image, unless an identical request has done so, or has failed to, while this one was waiting.
    fn fetch_once(&mut self, began_ns: u64) -> Result<Lease, Error> {
        // Two archives may differ, whatever their images are called.
        if self.request.archive.is_some() {
            return self.fetch_making_room();
        }
        let Request { namespace, auth, auth_soft_fail, .. } = &self.request;
        let credentials = auth.as_ref().map(|auth| (&auth.username, &auth.password));
        let key = sha256(format!("{:?}", (self.stored_name(), namespace, credentials, auth_soft_fail)).as_bytes());
        let path = self.store.path(PULLS).join(key);
        drop(self.store.lock().map_err(|error| self.explain(error))?);
        let lock = File::options().write(true).create(true).truncate(false).open(&path);
        let lock = lock.map_err(|error| self.explain(Error::io("create", &path)(error)))?;
        while lock.try_lock().is_err() {
            self.check_time()?;
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }

        // The file has the time at which the last pull ended, and its error if it failed.
        let last = fs::read_to_string(&path).unwrap_or_default();
        if let Some((ended_ns, error)) = last.split_once(' ')
            && ended_ns.parse().is_ok_and(|ended_ns| (began_ns..=now_ns()).contains(&ended_ns))
        {
            if !error.is_empty() {
                return Err(Error::Shared(error.to_owned()));
            }
            if let Some(lease) = self.find_local() {
                return Ok(lease);
            }
        }

        let fetched = self.fetch_making_room();
        if !matches!(fetched, Err(Error::Canceled | Error::TimedOut(_))) {
            let result =
                format!("{} {}", now_ns(), fetched.as_ref().err().map(|error| one_line(error)).unwrap_or_default());
            if let Err(error) = lock.set_len(0).and_then(|()| lock.write_all_at(result.as_bytes(), 0)) {
                tracing::debug!(%error, "failed to record the result of a pull; waiting tasks will repeat it");
            }
        }
        fetched
    }

    fn check_time(&self) -> Result<(), Error> {
        if self.caller.is_closed() {
            return Err(Error::Canceled);
        }
        if Instant::now() >= self.deadline { Err(Error::TimedOut(self.request.timeout)) } else { Ok(()) }
    }

    /// If the disk is full, removes unused images and tries once more.
    fn fetch_making_room(&mut self) -> Result<Lease, Error> {
        let mut fetched = self.fetch_and_commit();
        if fetched.as_ref().is_err_and(Error::is_disk_full)
            && let Some(unused_for) = self.request.remove_unused_after
        {
            let removed = self.store.prune(unused_for)?;
            if removed.bytes > 0 {
                tracing::info!(
                    images = removed.images.len(),
                    bytes = removed.bytes,
                    "disk is full; removed unused images"
                );
                fetched = self.fetch_and_commit();
            }
        }
        fetched.map_err(|error| self.explain(error))
    }

    /// Which file did not fit is of no interest.
    fn explain(&self, error: Error) -> Error {
        if error.is_disk_full() { Error::DiskFull(self.store.settings().root.clone()) } else { error }
    }

    fn fetch_and_commit(&mut self) -> Result<Lease, Error> {
        let (Staged { digest, layers, config, sources }, to) = self.stage(Goal::Image)?;
        let Destination { namespace, staging, .. } = to;
        let image = Image { name: self.stored_name(), namespace, digest, layers, config, fetched_at_ns: now_ns() };
        let committed = self.store.commit(image, &staging);
        drop(sources);
        committed
    }

    /// The destination has a namespace only if the image is for no other.
    fn stage(&mut self, goal: Goal) -> Result<(Staged, Destination), Error> {
        let root = &self.store.settings().root;
        let to = Destination {
            store: self.store.clone(),
            namespace: self.request.namespace.clone(),
            staging: Arc::new(self.store.stage()?),
            budget: Arc::new(Budget::new(root, self.store.settings().image_bytes_max)),
            progress: Arc::clone(&self.progress),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::io("start a runtime for", root))?;
        // A task that can start with the local image does not wait for a registry that refuses.
        let has_fallback = self.local.is_some() && !self.request.force;
        let retry_until = if has_fallback || goal == Goal::Digest { Instant::now() } else { self.deadline };
        let source =
            Source { request: &self.request, name: &self.name, local: self.local.as_ref(), retry_until, to: &to, goal };
        let staged = runtime.block_on(async {
            tokio::select! {
                staged = source.stage() => staged,
                () = self.caller.closed() => Err(Error::Canceled),
                () = tokio::time::sleep_until(self.deadline.into()) => Err(Error::TimedOut(self.request.timeout)),
            }
        });
        // Wait for the threads that still unpack, so that nothing is written after the staging directory is removed.
        to.budget.cancel();
        drop(runtime);

        let (staged, is_private) = staged?;
        Ok((staged, Destination { namespace: self.request.namespace.clone().filter(|_| is_private), ..to }))
    }
}

/// The places that an image may come from.
struct Source<'a> {
    request: &'a Request,
    name: &'a Reference,
    local: Option<&'a Image>,
    retry_until: Instant,
    to: &'a Destination,
    goal: Goal,
}

impl Source<'_> {
    /// Also returns whether the image is only for the task's namespace.
    async fn stage(&self) -> Result<(Staged, bool), Error> {
        if let Some(archive) = &self.request.archive {
            return Ok((self.load(archive).await?, true));
        }
        if let Origin::Pushed { id, blobs } = &self.request.origin {
            return Ok((pushed::stage(id, &**blobs, self.to).await?, true));
        }

        let registry = self.name.registry();
        let settings = self.to.store.settings().registries.get(registry);
        for mirror in settings.iter().flat_map(|settings| &settings.mirrors) {
            match self.pull_from_mirror(mirror).await {
                Ok(staged) => return Ok((staged, false)),
                Err(error) if error.is_disk_full() => return Err(error),
                Err(error) => tracing::warn!(
                    mirror,
                    error = one_line(&error),
                    "failed to pull from a mirror; trying the next source"
                ),
            }
        }

        let url = url_of(registry);
        let credentials = match &self.request.auth {
            Some(auth) => Some(auth.clone()),
            None => self.node_credentials(registry).await?,
        };
        match self.pull_from(&url, credentials.as_ref(), self.retry_until, self.request.auth.is_some()).await {
            Err(Error::Denied { .. }) if credentials.is_some() && self.request.auth_soft_fail => {
                Ok((self.pull_from(&url, None, self.retry_until, false).await?, false))
            }
            pulled => Ok((pulled?, self.request.auth.is_some())),
        }
    }

    async fn load(&self, archive: &File) -> Result<Staged, Error> {
        let archive = archive.try_clone().map_err(Error::Archive)?;
        let name = self.name.clone();
        let to = self.to.clone();
        let loading = tokio::task::spawn_blocking(move || load(archive, &name, &to));
        loading.await.map_err(|error| Error::Archive(io::Error::other(error)))?
    }

    /// A mirror never gets a task's credentials. It is not waited for if it is busy, because there are other sources.
    async fn pull_from_mirror(&self, mirror: &str) -> Result<Staged, Error> {
        let url = Url::parse(mirror).map_err(|error| Error::invalid("mirror", error))?;
        let credentials = self.node_credentials(host_of(&url)).await?;
        let pulled = self.pull_from(mirror, credentials.as_ref(), Instant::now(), false).await;
        // A path replaces `/v2`, but containerd's users are used to it being appended.
        let lacks_v2 = url.path() != "/" && !url.path().split('/').any(|segment| segment == "v2");
        if lacks_v2 && matches!(pulled, Err(Error::NotFound { .. })) {
            let appended = format!("{}/v2", mirror.trim_end_matches('/'));
            return self.pull_from(&appended, credentials.as_ref(), Instant::now(), false).await;
        }
        pulled
    }

    /// `is_private`: the image will be only for the task's namespace, so it may share layers that are only for that.
    async fn pull_from(
        &self,
        url: &str,
        auth: Option<&Auth>,
        retry_until: Instant,
        is_private: bool,
    ) -> Result<Staged, Error> {
        let registries = &self.to.store.settings().registries;
        let repository = Repository::new(url, self.name.repository(), auth, registries, retry_until)?;
        if self.goal == Goal::Digest {
            let digest = digest(&repository, self.name).await?;
            return Ok(Staged { digest, layers: Vec::new(), config: RunConfig::default(), sources: Vec::new() });
        }
        let to = Destination { namespace: self.to.namespace.clone().filter(|_| is_private), ..self.to.clone() };
        if let Some(local) = self.local.filter(|local| local.is_available_to(to.namespace.as_deref()))
            && self.resolve(&repository).await?.as_ref() == Some(&local.digest)
        {
            let Image { digest, layers, config, .. } = local.clone();
            return Ok(Staged { digest, layers, config, sources: Vec::new() });
        }
        pull(&repository, self.name, &to).await
    }

    /// The digest that the name refers to, if the registry tells that without a pull.
    async fn resolve(&self, repository: &Repository<'_>) -> Result<Option<String>, Error> {
        let limit = if self.request.force { TIMEOUT_MAX } else { RESOLVE_TIMEOUT };
        let silent =
            |_| Error::Interrupted { host: repository.host(), cause: format!("no answer for {}s", limit.as_secs()) };
        tokio::time::timeout(limit, resolve(repository, self.name)).await.map_err(silent)?
    }

    async fn node_credentials(&self, registry: &str) -> Result<Option<Auth>, Error> {
        match self.request.node_credentials.for_image(&format!("{registry}/{}", self.name.repository())).await {
            Ok(found) => Ok(found),
            Err(error) if self.request.auth_soft_fail => {
                tracing::warn!(error = one_line(&error), "failed to get registry credentials; continuing without");
                Ok(None)
            }
            Err(error) => Err(Error::Credentials(error)),
        }
    }
}
