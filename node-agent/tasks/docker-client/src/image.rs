//! Manages images: pulls each one only once for all concurrent tasks, records those that this node has
//! pulled, and removes them when they have not been used for a while.
//!
//! Supervisors are separate processes, so they synchronize through a lock file for each image name. It
//! also contains the result of the last pull, for those that waited for it. A record is a file whose
//! modification time is the last use. Images without a record were not pulled by this node and are
//! never removed.

use crate::engine::Engine;
use crate::error::EngineError;
use crate::spec::{Auth, ContainerSpec, Pull};
use bollard::auth::DockerCredentials;
use bollard::models::ImageInspect;
use bollard::query_parameters::{
    CreateImageOptionsBuilder, ImportImageOptions, InspectImageOptions, ListContainersOptionsBuilder,
    RemoveImageOptions,
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const POLL: Duration = Duration::from_millis(50);

/// An image that the engine has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    pub id: String,
    /// Whether the image has a tag.
    pub is_tagged: bool,
    /// Default user of its containers; empty for root.
    pub user: String,
    /// The paths that it declares with `VOLUME`.
    pub volumes: Vec<String>,
    /// Why the image may be outdated, as a warning for the task history.
    pub warning: Option<String>,
}

/// Normalizes an image name: removes a URL scheme, and adds the tag `latest` if there is neither a tag
/// nor a digest.
pub fn image_name(text: &str) -> String {
    let bare = ["docker://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme));
    let (repository, tag) = split(bare.unwrap_or(text));
    if tag.starts_with("sha256:") { format!("{repository}@{tag}") } else { format!("{repository}:{tag}") }
}

fn split(text: &str) -> (&str, &str) {
    if let Some((repository, digest)) = text.split_once('@') {
        return (repository, digest);
    }
    match text.rsplit_once(':') {
        // The last colon belongs to a port, not to a tag.
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (text, "latest"),
    }
}

/// Whether the name may refer to a different image later, without a change of the job.
fn is_mutable_tag(text: &str) -> bool {
    split(text).1 == "latest"
}

impl Engine {
    /// Returns the task's image, pulling it if necessary. Dropping the future aborts the pull.
    pub async fn ensure_image(&self, spec: &ContainerSpec) -> Result<Image, EngineError> {
        if spec.pull.done
            && let Some(image) = self.image(&spec.image).await?
        {
            return Ok(image);
        }
        let before = PullAttempt::last(&spec.images, &spec.image);
        let (_lock, waited_for) = match wait_for_others(spec).await {
            Ok(lock) => (Some(lock), PullAttempt::since(&before, spec)),
            Err(error) => (None, Some(Err(error))),
        };
        let image = match (self.image(&spec.image).await?, waited_for) {
            (Some(image), _) if !spec.pull.force && !is_mutable_tag(&spec.image) => image,
            (Some(image), Some(Ok(()))) => image,
            (local, Some(Err(error))) => fall_back_to_local(spec, local, error)?,
            (local, _) => self.fetch(spec, local).await?,
        };
        touch(&spec.images, &spec.image);
        Ok(image)
    }

    async fn fetch(&self, spec: &ContainerSpec, local: Option<Image>) -> Result<Image, EngineError> {
        let limit = Duration::from_millis(spec.pull.timeout_ms);
        let fetching = async {
            match &spec.pull.load {
                Some(file) => self.load(file).await,
                None => self.pull(&spec.image, &spec.pull).await,
            }
        };
        let fetched = tokio::time::timeout(limit, fetching).await.unwrap_or_else(|_| {
            let problem = format!(
                "pull timed out after {}s; raise image_pull_timeout or check the registry",
                limit.as_secs_f64()
            );
            Err(image_error(&spec.image, &problem))
        });
        PullAttempt::record(spec, &fetched).map_err(EngineError::io("record the result of the image pull"))?;
        if let Err(error) = fetched {
            return fall_back_to_local(spec, local, error);
        }
        let image = self.image(&spec.image).await?;
        let image =
            image.ok_or_else(|| image_error(&spec.image, "not found after it was pulled or loaded; check its name"))?;
        let new = names_to_record(&spec.image, local.as_ref(), &image);
        let recorded = new.into_iter().try_for_each(|name| record(&spec.images, name));
        recorded.map_err(EngineError::io("record the image"))?;
        Ok(image)
    }

    /// The image with this name, if the engine has it.
    pub async fn image(&self, name: &str) -> Result<Option<Image>, EngineError> {
        match self.docker.inspect_image(name, None::<InspectImageOptions>).await {
            Ok(found) => Ok(Some(image(found))),
            Err(bollard::errors::Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
            Err(error) => Err(EngineError::from_engine("inspect the image")(error)),
        }
    }

    async fn pull(&self, name: &str, pull: &Pull) -> Result<(), EngineError> {
        let tried = self.pull_as(name, pull.auth.as_ref()).await;
        match tried {
            Err(_) if pull.auth.is_some() && pull.auth_soft_fail => self.pull_as(name, None).await,
            other => other,
        }
    }

    async fn pull_as(&self, name: &str, auth: Option<&Auth>) -> Result<(), EngineError> {
        let (repository, tag) = split(name);
        let options = CreateImageOptionsBuilder::default().from_image(repository).tag(tag).build();
        let steps = self.docker.create_image(Some(options), None, auth.map(credentials));
        finish(steps).await.map_err(|error| {
            image_error(name, &format!("failed to pull: {}; check its name, the registry and `auth`", explain(&error)))
        })
    }

    async fn load(&self, file: &Path) -> Result<(), EngineError> {
        let content = file_stream(file, Vec::new(), Vec::new()).map_err(EngineError::io("read the image's file"))?;
        let body = bollard::body_try_stream(content);
        let steps = self.docker.import_image(ImportImageOptions::default(), body, None);
        finish(steps).await.map_err(EngineError::from_engine("load the image"))
    }

    /// Creates an image that contains only this program.
    pub(crate) async fn import_program(&self, program: &Path, repo: &str, tag: &str) -> Result<(), EngineError> {
        let failed = EngineError::io("read the program");
        let bytes = fs::metadata(program).map_err(&failed)?.len();
        let header = crate::archive::header("meshctl", bytes).map_err(&failed)?.to_vec();
        let content = file_stream(program, header, crate::archive::tail(bytes)).map_err(&failed)?;
        let options = CreateImageOptionsBuilder::default().from_src("-").repo(repo).tag(tag).build();
        let steps = self.docker.create_image(Some(options), Some(bollard::body_try_stream(content)), None);
        finish(steps).await.map_err(EngineError::from_engine("import the sandbox's image"))
    }

    /// Whether any container, running or not, was created from the image by this name.
    async fn is_used(&self, image: &Image, name: &str) -> Result<bool, EngineError> {
        let filters = HashMap::from([("ancestor", vec![image.id.clone()])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let found = self.docker.list_containers(Some(options)).await;
        let found = found.map_err(EngineError::from_engine("list containers"))?;
        Ok(found.into_iter().any(|container| container.image.is_none_or(|used| used == name || used == image.id)))
    }

    /// Removes the name; the image itself is removed with its last name.
    pub async fn remove_image(&self, name: &str) -> Result<(), EngineError> {
        let removed = self.docker.remove_image(name, None::<RemoveImageOptions>, None).await;
        match removed.map_err(EngineError::from_engine("remove the image")) {
            Err(EngineError::Refused { status: 404, .. }) => Ok(()),
            other => other.map(drop),
        }
    }
}

/// Removes images that this node has pulled and that were not used for `unused_for`. Returns their names, and whether
/// the engine has removed them.
pub async fn collect_images(
    engine: &Engine,
    images: &Path,
    unused_for: Duration,
) -> Result<Vec<(String, Result<(), EngineError>)>, EngineError> {
    let mut tried = Vec::new();
    for name in records(images) {
        let Some(_lock) = Lock::attempt(images, &name).map_err(EngineError::io("lock an image"))? else { continue };
        let path = record_path(images, &name);
        if !is_older(&path, unused_for) {
            continue;
        }
        match engine.image(&name).await? {
            Some(image) if is_id(&name) && image.is_tagged => continue,
            Some(image) if engine.is_used(&image, &name).await? => continue,
            Some(_) => match engine.remove_image(&name).await {
                // The engine still uses it for something else.
                Err(EngineError::Refused { status: 409, .. }) => continue,
                // Each further image would run into the same timeout.
                Err(error) if error.is_unavailable() => return Err(error),
                removed => {
                    let is_gone = removed.is_ok();
                    tried.push((name, removed));
                    if !is_gone {
                        continue;
                    }
                }
            },
            None => {}
        }
        fs::remove_file(&path).map_err(EngineError::io("remove an image's record"))?;
    }
    Ok(tried)
}

/// Removes lock files that are this old and not held. Each name has its own, also that of every allocation's sandbox.
pub fn clear_locks(images: &Path, age: Duration) -> Result<(), EngineError> {
    let clear = |path: PathBuf| match File::options().write(true).open(&path) {
        Ok(file) => Lock::hold(file, &path)?.map_or(Ok(()), |_held| fs::remove_file(&path)),
        // Another driver of this node clears the same directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    let mut old = files(images, "lock").filter(|path| is_older(path, age));
    old.try_for_each(clear).map_err(EngineError::io("remove old locks of images"))
}

/// Handles an unreachable registry: an existing image is used with a warning, unless the task insists
/// on pulling.
fn fall_back_to_local(spec: &ContainerSpec, local: Option<Image>, error: EngineError) -> Result<Image, EngineError> {
    match local.filter(|_| !spec.pull.force) {
        Some(image) => {
            let warning = Some(format!("using the local image, which may be outdated: {error}"));
            Ok(Image { warning, ..image })
        }
        None => Err(error),
    }
}

/// Result of the last attempt to pull an image. Tasks that waited for it use its result. Otherwise they
/// would all try an unreachable registry one after the other, each until its timeout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PullAttempt {
    /// Number of the attempt.
    number: u64,
    /// Identifies the credentials or the file that were used; another source may succeed.
    source: String,
    problem: String,
}

impl PullAttempt {
    fn last(images: &Path, name: &str) -> Self {
        let text = fs::read_to_string(lock_path(images, name)).unwrap_or_default();
        let mut lines = text.splitn(3, '\n').map(str::to_owned);
        let number = lines.next().and_then(|number| number.parse().ok()).unwrap_or_default();
        Self { number, source: lines.next().unwrap_or_default(), problem: lines.next().unwrap_or_default() }
    }

    /// The result of an attempt since `before`, if it used the same source as this task would.
    fn since(before: &Self, spec: &ContainerSpec) -> Option<Result<(), EngineError>> {
        let last = Self::last(&spec.images, &spec.image);
        let is_ours = last.number != before.number && last.source == source(&spec.pull);
        is_ours.then(|| if last.problem.is_empty() { Ok(()) } else { Err(image_error(&spec.image, &last.problem)) })
    }

    /// Records a result; the caller must hold the lock.
    fn record(spec: &ContainerSpec, outcome: &Result<(), EngineError>) -> io::Result<()> {
        let number = Self::last(&spec.images, &spec.image).number.wrapping_add(1);
        let problem = match outcome {
            Ok(()) => "",
            Err(EngineError::Image { problem, .. }) => problem,
            Err(_) => "failed to pull for another task",
        };
        fs::write(lock_path(&spec.images, &spec.image), format!("{number}\n{}\n{problem}", source(&spec.pull)))
    }
}

fn source(pull: &Pull) -> String {
    let auth = pull.auth.as_ref().map(|auth| (&auth.username, &auth.server));
    format!("{:?}", (auth, &pull.load))
}

/// Waits until no other task is pulling the image, for at most the pull timeout.
async fn wait_for_others(spec: &ContainerSpec) -> Result<Lock, EngineError> {
    let limit = Duration::from_millis(spec.pull.timeout_ms);
    let locked = tokio::time::timeout(limit, Lock::wait(&spec.images, &spec.image)).await;
    locked.unwrap_or_else(|_| {
        let problem = format!(
            "timed out after {}s waiting for the pull of another task; check the registry",
            limit.as_secs_f64()
        );
        Err(image_error(&spec.image, &problem))
    })
}

/// Names under which to record what a pull has added. The image's id is recorded as well, because it is
/// all that is left when the tag moves on.
fn names_to_record<'a>(name: &'a str, before: Option<&Image>, now: &'a Image) -> Vec<&'a str> {
    let is_other = before.is_none_or(|before| before.id != now.id);
    let by_id = (is_other && !name.contains('@')).then_some(now.id.as_str());
    before.is_none().then_some(name).into_iter().chain(by_id).collect()
}

fn is_id(name: &str) -> bool {
    name.starts_with("sha256:")
}

fn image(found: ImageInspect) -> Image {
    let config = found.config.unwrap_or_default();
    let user = config.user.unwrap_or_default();
    let volumes = config.volumes.unwrap_or_default();
    let is_tagged = found.repo_tags.is_some_and(|tags| !tags.is_empty());
    Image { id: found.id.unwrap_or_default(), is_tagged, user, volumes, warning: None }
}

fn credentials(auth: &Auth) -> DockerCredentials {
    let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
    DockerCredentials {
        username: non_empty(&auth.username),
        password: non_empty(&auth.password),
        email: non_empty(&auth.email),
        serveraddress: non_empty(&auth.server),
        identitytoken: non_empty(&auth.identity_token),
        registrytoken: non_empty(&auth.registry_token),
        ..DockerCredentials::default()
    }
}

async fn finish<T>(steps: impl Stream<Item = Result<T, bollard::errors::Error>>) -> Result<(), bollard::errors::Error> {
    let mut steps = std::pin::pin!(steps);
    while let Some(step) = steps.next().await {
        step?;
    }
    Ok(())
}

fn explain(error: &bollard::errors::Error) -> String {
    use bollard::errors::Error;
    match error {
        Error::DockerResponseServerError { message, .. } => message.clone(),
        Error::DockerStreamError { error } => error.clone(),
        other => other.to_string(),
    }
}

fn image_error(image: &str, problem: &str) -> EngineError {
    EngineError::Image { image: image.to_owned(), problem: problem.to_owned() }
}

/// Streams a file in chunks, between `before` and `after`.
fn file_stream(
    path: &Path,
    before: Vec<u8>,
    after: Vec<u8>,
) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send + 'static> {
    use std::io::Read;
    let mut file = File::open(path)?;
    let chunks = std::iter::from_fn(move || {
        let mut buffer = vec![0; 256 << 10];
        match file.read(&mut buffer) {
            Ok(0) => None,
            Ok(count) => {
                buffer.truncate(count);
                Some(Ok(Bytes::from(buffer)))
            }
            Err(error) => Some(Err(error)),
        }
    });
    let all = std::iter::once(Ok(Bytes::from(before))).chain(chunks).chain(std::iter::once(Ok(Bytes::from(after))));
    Ok(futures::stream::iter(all.filter(|chunk| !matches!(chunk, Ok(bytes) if bytes.is_empty()))))
}

/// Lock for pulling or removing an image. The kernel releases it when the process ends.
pub(crate) struct Lock {
    _held: Flock<File>,
}

impl Lock {
    pub(crate) async fn wait(dir: &Path, name: &str) -> Result<Self, EngineError> {
        loop {
            match Self::attempt(dir, name).map_err(EngineError::io("lock the image"))? {
                Some(lock) => return Ok(lock),
                None => tokio::time::sleep(POLL).await,
            }
        }
    }

    fn attempt(dir: &Path, name: &str) -> io::Result<Option<Self>> {
        fs::create_dir_all(dir)?;
        let path = lock_path(dir, name);
        Self::hold(OpenOptions::new().write(true).create(true).truncate(false).open(&path)?, &path)
    }

    /// Locks an open file, unless it was removed meanwhile: the next process would lock a new file.
    fn hold(file: File, path: &Path) -> io::Result<Option<Self>> {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(held) => Ok(is_at(&held, path)?.then_some(Self { _held: held })),
            Err((_, Errno::EWOULDBLOCK)) => Ok(None),
            Err((_, errno)) => Err(errno.into()),
        }
    }
}

fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let own = file.metadata()?;
    Ok(fs::metadata(path).is_ok_and(|local| (local.dev(), local.ino()) == (own.dev(), own.ino())))
}

/// Encodes an image name as a unique file name. Engines accept no names that would be too long.
fn file_name(name: &str) -> String {
    const LENGTH_MAX: usize = 240;
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
    let mut file = String::new();
    for c in name.chars() {
        let part = if plain(c) { c.to_string() } else { format!("_{:x}_", u32::from(c)) };
        if file.len() + part.len() > LENGTH_MAX {
            break;
        }
        file.push_str(&part);
    }
    file
}

fn lock_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(file_name(name) + ".lock")
}

fn record_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(file_name(name) + ".image")
}

/// Records an image that this node has pulled, so that it is removed when it has been unused for long.
pub(crate) fn record(dir: &Path, name: &str) -> io::Result<()> {
    fs::write(record_path(dir, name), name)
}

/// Updates the time of the last use. Images without a record are ignored.
pub(crate) fn touch(dir: &Path, name: &str) {
    if let Ok(file) = OpenOptions::new().write(true).open(record_path(dir, name)) {
        let _ = file.set_modified(SystemTime::now());
    }
}

fn records(dir: &Path) -> Vec<String> {
    files(dir, "image").filter_map(|path| fs::read_to_string(path).ok()).collect()
}

fn files(dir: &Path, extension: &'static str) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(move |path| path.extension().is_some_and(|end| end == extension))
}

fn is_older(path: &Path, age: Duration) -> bool {
    let modified = fs::metadata(path).and_then(|meta| meta.modified());
    modified.is_ok_and(|then| then.elapsed().is_ok_and(|passed| passed >= age))
}

impl Engine {
    /// Records that a task with this image has just ended.
    pub fn record_use(&self, spec: &ContainerSpec) {
        touch(&spec.images, &spec.image);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_the_tag_that_registries_assume() {
        for (text, expect) in [
            ("redis", "redis:latest"),
            ("redis:7", "redis:7"),
            ("reg.example:5000/a/b", "reg.example:5000/a/b:latest"),
            ("reg.example:5000/a/b:v1", "reg.example:5000/a/b:v1"),
            ("a@sha256:00ff", "a@sha256:00ff"),
            ("docker://redis:7", "redis:7"),
        ] {
            assert_eq!(image_name(text), expect);
        }
        assert!(
            is_mutable_tag("redis")
                && is_mutable_tag("a/b:latest")
                && !is_mutable_tag("a:1")
                && !is_mutable_tag("a@sha256:00")
        );
    }

    #[test]
    fn file_names_of_images_differ_and_stay_in_their_directory() {
        assert_eq!(file_name("a/b:1"), "a_2f_b_3a_1");
        assert_ne!(file_name("a/b"), file_name("a_b"));
        assert!(!file_name("../../etc/passwd").contains('/'));
        assert!(file_name(&"x/".repeat(500)).len() < 250);
    }

    #[test]
    fn only_recorded_images_have_a_last_use() {
        let dir = tempfile::tempdir().expect("dir");
        touch(dir.path(), "a:1");
        assert!(records(dir.path()).is_empty());
        record(dir.path(), "a:1").expect("writes");
        assert_eq!(records(dir.path()), ["a:1"]);
        assert!(is_older(&record_path(dir.path(), "a:1"), Duration::ZERO));
        assert!(!is_older(&record_path(dir.path(), "a:1"), Duration::from_secs(60)));
    }

    #[test]
    fn image_of_a_moved_tag_is_recorded_by_id() {
        let image = |id: &str| Image { id: format!("sha256:{id}"), ..Image::default() };
        let old = image("1");
        let new = image("2");
        assert_eq!(names_to_record("a:latest", None, &old), ["a:latest", "sha256:1"]);
        assert_eq!(names_to_record("a:latest", Some(&old), &new), ["sha256:2"]);
        assert!(names_to_record("a:latest", Some(&new), &new).is_empty());
        assert_eq!(names_to_record("a@sha256:9", None, &old), ["a@sha256:9"], "which never moves");
    }

    /// With a paused clock, time advances as soon as all tasks are idle.
    #[tokio::test(start_paused = true)]
    async fn waiting_for_another_pull_times_out() {
        let dir = tempfile::tempdir().expect("dir");
        let pull = Pull { timeout_ms: 300_000, ..Pull::default() };
        let spec = ContainerSpec { image: "a:1".into(), images: dir.path().into(), pull, ..ContainerSpec::default() };
        let _held = Lock::wait(dir.path(), "a:1").await.expect("locks");
        let error = wait_for_others(&spec).await.map(drop).expect_err("it is held").to_string();
        assert!(error.contains("a:1") && error.contains("another task"), "{error}");
    }

    #[test]
    fn waiters_share_the_result_of_a_pull() {
        let dir = tempfile::tempdir().expect("dir");
        let spec = |auth: Option<&str>, force| {
            let auth = auth.map(|name| Auth { username: name.to_owned(), ..Auth::default() });
            let pull = Pull { auth, force, ..Pull::default() };
            ContainerSpec { image: "a:latest".into(), images: dir.path().into(), pull, ..ContainerSpec::default() }
        };
        let plain = spec(None, false);
        let before = PullAttempt::last(dir.path(), "a:latest");
        assert!(PullAttempt::since(&before, &plain).is_none(), "nobody tried");
        PullAttempt::record(&plain, &Err(image_error("a:latest", "failed to pull:\nno route"))).expect("notes");
        let error = || PullAttempt::since(&before, &plain).expect("a try").expect_err("that failed");
        assert!(error().to_string().contains("no route"), "{}", error());
        assert!(PullAttempt::since(&before, &spec(Some("me"), false)).is_none(), "the registry may know me");
        assert!(PullAttempt::since(&PullAttempt::last(dir.path(), "a:latest"), &plain).is_none(), "that was before");
        let local = Some(Image { id: "sha256:1".into(), ..Image::default() });
        let used = fall_back_to_local(&plain, local.clone(), error()).expect("is there");
        assert!(used.warning.is_some_and(|warning| warning.contains("no route")));
        assert!(
            fall_back_to_local(&spec(None, true), local, error()).is_err()
                && fall_back_to_local(&plain, None, error()).is_err()
        );
        PullAttempt::record(&plain, &Ok(())).expect("notes");
        assert!(PullAttempt::since(&before, &plain).is_some_and(|outcome| outcome.is_ok()));
    }

    #[tokio::test]
    async fn image_lock_is_exclusive() {
        let dir = tempfile::tempdir().expect("dir");
        let held = Lock::wait(dir.path(), "a").await.expect("locks");
        assert!(Lock::attempt(dir.path(), "a").expect("tries").is_none());
        assert!(Lock::attempt(dir.path(), "b").expect("tries").is_some());
        drop(held);
        assert!(Lock::attempt(dir.path(), "a").expect("tries").is_some());
    }

    #[tokio::test]
    async fn locks_that_nobody_holds_leave_no_files() {
        let dir = tempfile::tempdir().expect("dir");
        let _held = Lock::wait(dir.path(), "a").await.expect("locks");
        drop(Lock::wait(dir.path(), "b").await.expect("locks"));
        record(dir.path(), "b").expect("writes");
        let path = lock_path(dir.path(), "b");
        let late = File::options().write(true).open(&path).expect("opens");
        let left = |age| {
            clear_locks(dir.path(), age).expect("clears");
            ["a", "b"].map(|name| lock_path(dir.path(), name).exists())
        };
        assert_eq!(left(Duration::from_secs(60)), [true, true]);
        assert_eq!(left(Duration::ZERO), [true, false]);
        assert_eq!(records(dir.path()), ["b"]);
        assert!(Lock::hold(late, &path).expect("tries").is_none(), "the next one would not find it held");
    }
}
