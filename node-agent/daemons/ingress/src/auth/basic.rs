//! Basic authentication for routes (RFC 7617). A route names a scheme in the node's settings, and the scheme names an
//! htpasswd file, which is reloaded when it changes.
//!
//! Verifying a password takes a tenth of a second by design. It therefore runs outside the worker threads, a few at a
//! time, and the result is cached.

use crate::auth::client_network;
use crate::auth::htpasswd::{self, Hash};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::{Mutex, MutexGuard};
use ring::hmac;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// Number of passwords of a scheme that are checked at the same time.
const CONCURRENT_CHECKS: usize = 2;
/// Number of requests of a client that may wait for a check. Browsers send many at once with a new password.
const WAITING_PER_CLIENT_MAX: usize = 64;
/// Maximum number of valid, and of invalid, credentials that are cached for a scheme.
const CACHED_MAX: usize = 4096;
const LOGIN_BYTES_MAX: usize = 1024;

/// The settings of a scheme.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheme {
    /// Users with their passwords, as `htpasswd` writes them.
    pub file: PathBuf,
    /// The realm in the challenge.
    pub realm: String,
}

/// All schemes of the node.
pub struct BasicAuth(BTreeMap<String, Authenticator>);

struct Authenticator {
    file: PathBuf,
    /// The value of `WWW-Authenticate`.
    challenge: Arc<str>,
    /// The key for fingerprints, so that the cache reveals nothing about passwords.
    key: hmac::Key,
    checks: Arc<Semaphore>,
    /// Number of requests that wait for a check, by client.
    waiting: Mutex<HashMap<IpAddr, usize>>,
    cache: Mutex<UserCache>,
}

#[derive(Default)]
struct UserCache {
    /// The version of the file, or why it cannot be read. `None` before the first load.
    file: Option<Result<FileVersion, io::ErrorKind>>,
    users: Arc<Users>,
    valid: HashSet<Fingerprint>,
    invalid: HashSet<Fingerprint>,
}

type Users = BTreeMap<String, Hash>;

/// The mtime, which tools that replace a file may preserve, and the ctime (seconds, nanoseconds).
type FileVersion = (SystemTime, i64, i64);

/// The HMAC of a user name and password.
type Fingerprint = Vec<u8>;

/// Why authentication has failed.
#[derive(Debug, PartialEq)]
pub enum BasicError {
    /// The credentials are missing or wrong. Contains the challenge.
    Unauthorized(Arc<str>),
    /// The node does not have the scheme.
    UnknownScheme,
    /// The client has too many pending password checks.
    TooManyPending,
}

impl BasicAuth {
    pub fn new(schemes: &BTreeMap<String, Scheme>) -> io::Result<Self> {
        let auth = schemes.iter().map(|(name, scheme)| Ok((name.clone(), Authenticator::new(scheme)?)));
        let auth = Self(auth.collect::<io::Result<_>>()?);
        auth.reload();
        Ok(auth)
    }

    /// Reads files that have changed. Without its file, a scheme denies all requests, as in fabio.
    pub fn reload(&self) {
        for (name, authenticator) in &self.0 {
            if let Some(problem) = authenticator.reload() {
                daemon::log_warning!("auth \"{name}\": {}: {problem}", authenticator.file.display());
            }
        }
    }

    /// Checks the request's `Authorization` header.
    pub async fn authenticate(
        &self,
        scheme: &str,
        client: IpAddr,
        authorization: Option<&[u8]>,
    ) -> Result<(), BasicError> {
        let authenticator = self.0.get(scheme).ok_or(BasicError::UnknownScheme)?;
        let unknown = || BasicError::Unauthorized(Arc::clone(&authenticator.challenge));
        let login = authorization.and_then(Login::parse).ok_or_else(unknown)?;
        if authenticator.verify(login, client).await? { Ok(()) } else { Err(unknown()) }
    }
}

impl Authenticator {
    fn new(scheme: &Scheme) -> io::Result<Self> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        let challenge = format!("Basic realm=\"{}\", charset=\"UTF-8\"", scheme.realm.replace(['"', '\\'], ""));
        Ok(Self {
            file: scheme.file.clone(),
            challenge: challenge.into(),
            key: key.map_err(|_| io::Error::other("failed to generate a random key"))?,
            checks: Arc::new(Semaphore::new(CONCURRENT_CHECKS)),
            waiting: Mutex::default(),
            cache: Mutex::default(),
        })
    }

    fn cache(&self) -> MutexGuard<'_, UserCache> {
        self.cache.lock()
    }

    /// Returns what is wrong with the file, if it is new.
    fn reload(&self) -> Option<String> {
        let changed = |file: fs::Metadata| Ok((file.modified()?, file.ctime(), file.ctime_nsec()));
        let found = fs::metadata(&self.file).and_then(changed);
        let version = Some(found.as_ref().copied().map_err(io::Error::kind));
        if self.cache().file == version {
            return None;
        }
        let text = found.and_then(|_| fs::read(&self.file));
        let text = text.and_then(|bytes| usertext::encoding::decode_lossy(&bytes).map_err(io::Error::other));
        let (users, invalid_lines) = htpasswd::parse(text.as_deref().unwrap_or_default());
        *self.cache() = UserCache { file: version, users: Arc::new(users), ..UserCache::default() };
        match text {
            Err(error) => Some(format!("{error}; all requests are denied")),
            Ok(_) if invalid_lines.is_empty() => None,
            Ok(_) => {
                let lines = invalid_lines.iter().map(usize::to_string).collect::<Vec<_>>().join(", ");
                Some(format!(
                    "invalid or unsupported entries in lines {lines}; write them with `htpasswd -B`, in UTF-8"
                ))
            }
        }
    }

    async fn verify(&self, login: Login, client: IpAddr) -> Result<bool, BasicError> {
        let fingerprint = hmac::sign(&self.key, &login.0).as_ref().to_vec();
        let cached = || self.cache().verdict(&fingerprint);
        if let Some(verdict) = cached() {
            return Ok(verdict);
        }
        let _waiting = Waiting::enter(&self.waiting, client).ok_or(BasicError::TooManyPending)?;
        let Ok(permit) = Arc::clone(&self.checks).acquire_owned().await else { return Ok(false) };
        // Another request of the same client may have been first.
        if let Some(verdict) = cached() {
            return Ok(verdict);
        }
        let users = Arc::clone(&self.cache().users);
        let requested = Arc::clone(&users);
        // The check continues if the client disconnects, and keeps its permit. Otherwise clients could start any number
        // of them.
        let checked = spawn_blocking(move || (login.is_valid(&requested), permit)).await;
        let Ok((verdict, _permit)) = checked else { return Ok(false) };
        self.cache().insert(&users, fingerprint, verdict);
        Ok(verdict)
    }
}

/// A request that waits for a check, which is counted until this is dropped.
struct Waiting<'a> {
    counts: &'a Mutex<HashMap<IpAddr, usize>>,
    client: IpAddr,
}

impl<'a> Waiting<'a> {
    fn enter(counts: &'a Mutex<HashMap<IpAddr, usize>>, client: IpAddr) -> Option<Self> {
        let client = client_network(client);
        let mut all = counts.lock();
        let count = all.entry(client).or_default();
        (*count < WAITING_PER_CLIENT_MAX).then(|| {
            *count += 1;
            Self { counts, client }
        })
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut all = self.counts.lock();
        if let Some(count) = all.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.client);
            }
        }
    }
}

impl UserCache {
    fn verdict(&self, fingerprint: &Fingerprint) -> Option<bool> {
        if self.valid.contains(fingerprint) { Some(true) } else { self.invalid.contains(fingerprint).then_some(false) }
    }

    /// Caches the verdict, unless the users have changed meanwhile.
    fn insert(&mut self, users: &Arc<Users>, fingerprint: Fingerprint, verdict: bool) {
        if !Arc::ptr_eq(users, &self.users) {
            return;
        }
        let fingerprints = if verdict { &mut self.valid } else { &mut self.invalid };
        if fingerprints.len() == CACHED_MAX {
            fingerprints.clear();
        }
        fingerprints.insert(fingerprint);
    }
}

/// What a client has sent: `name:password`.
struct Login(Vec<u8>);

impl Login {
    fn parse(header: &[u8]) -> Option<Self> {
        let (kind, encoded) = str::from_utf8(header).ok()?.split_once(' ')?;
        let login = STANDARD.decode(encoded.trim()).ok().filter(|login| login.len() <= LOGIN_BYTES_MAX)?;
        kind.eq_ignore_ascii_case("basic").then_some(Self(login))
    }

    fn is_valid(&self, users: &Users) -> bool {
        let Some(colon) = self.0.iter().position(|byte| *byte == b':') else { return false };
        let name = String::from_utf8_lossy(&self.0[..colon]);
        let password = &self.0[colon + 1..];
        // An unknown user takes as long as a wrong password, which prevents user enumeration, unless the file mixes
        // several kinds of hashes.
        let (is_known, hash) = match users.get(&*name) {
            Some(hash) => (true, Some(hash)),
            None => (false, users.values().next()),
        };
        hash.is_some_and(|hash| hash.verify(password)) && is_known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv6Addr;
    use std::time::Duration;

    const CLIENT: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    fn basic(login: &str) -> Vec<u8> {
        format!("Basic {}", STANDARD.encode(login)).into_bytes()
    }

    #[tokio::test]
    async fn the_encoding_of_the_file_locks_nobody_out() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("staff");
        let line = "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\r\n";
        let utf16 = format!("\u{feff}{line}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [format!("\u{feff}{line}").into_bytes(), [b"# f\xfcr\n", line.as_bytes()].concat(), utf16] {
            fs::write(&file, &bytes).unwrap();
            let schemes = [("staff".to_owned(), Scheme { file: file.clone(), realm: String::new() })].into();
            let admitted =
                BasicAuth::new(&schemes).unwrap().authenticate("staff", CLIENT, Some(&basic("ann:secret"))).await;
            assert_eq!(admitted, Ok(()), "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn users_are_authenticated_and_the_file_is_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("staff");
        let write = |text: &str, seconds| {
            fs::write(&file, text).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::options().write(true).open(&file).unwrap().set_modified(time).unwrap();
        };
        let schemes = [("staff".to_owned(), Scheme { file: file.clone(), realm: "The \"staff\"".to_owned() })].into();
        let auth = BasicAuth::new(&schemes).unwrap();
        let requested = "Basic realm=\"The staff\", charset=\"UTF-8\"".into();
        let unauthorized = Err(BasicError::Unauthorized(requested));
        assert_eq!(
            auth.authenticate("staff", CLIENT, Some(&basic("ann:secret"))).await,
            unauthorized,
            "the password file is missing"
        );
        write("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n", 1);
        auth.reload();
        for _ in 0..2 {
            assert_eq!(auth.authenticate("staff", CLIENT, Some(&basic("ann:secret"))).await, Ok(()));
            for wrong in [basic("ann:Secret"), basic("bob:secret"), basic("ann"), b"Basic ?".to_vec()] {
                assert_eq!(auth.authenticate("staff", CLIENT, Some(&wrong)).await, unauthorized, "{wrong:?}");
            }
        }
        assert_eq!(auth.authenticate("staff", CLIENT, None).await, unauthorized);
        assert_eq!(auth.authenticate("other", CLIENT, None).await, Err(BasicError::UnknownScheme));
        write("bob:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n", 2);
        auth.reload();
        assert_eq!(auth.authenticate("staff", CLIENT, Some(&basic("ann:secret"))).await, unauthorized);
        assert_eq!(auth.authenticate("staff", CLIENT, Some(&basic("bob:secret"))).await, Ok(()));
    }

    #[test]
    fn one_client_cannot_make_all_others_wait() {
        let counts = Mutex::default();
        let enter = |client: &str| Waiting::enter(&counts, client.parse().unwrap());
        let waiting: Vec<_> = (0..WAITING_PER_CLIENT_MAX).map(|_| enter("2001:db8::1")).collect();
        assert!(waiting.iter().all(Option::is_some) && enter("2001:db8::2").is_none());
        assert!(enter("2001:db8:0:1::1").is_some() && enter("192.0.2.1").is_some());
        drop(waiting);
        assert!(counts.lock().is_empty());
    }

    #[test]
    fn the_cache_is_bounded_and_tied_to_the_current_users() {
        let mut cache = UserCache::default();
        let users = Arc::clone(&cache.users);
        for number in 0..2 * CACHED_MAX {
            cache.insert(&users, number.to_be_bytes().to_vec(), false);
        }
        assert!(cache.invalid.len() <= CACHED_MAX && cache.valid.is_empty());
        cache.insert(&Arc::default(), Vec::new(), true);
        assert_eq!(cache.verdict(&Vec::new()), None);
    }
}
