//! Passwords for routes (RFC 7617). A route names a scheme of the node's settings, and that a file with users, which is
//! read again when it changes.
//!
//! Checking a password takes a tenth of a second by design. So it happens beside the threads that answer requests, a few
//! at a time, and only once for each password: what came out is remembered.

use crate::htpasswd::{self, Hash};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use ring::hmac;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// Number of passwords of a scheme that are checked at the same time.
const CHECKED_AT_ONCE: usize = 2;
/// Number of requests of a client that may wait for a check. Browsers send many at once with a new password.
const WAITING_PER_CLIENT_MAX: usize = 64;
/// Most right and most wrong passwords that are remembered for a scheme.
const REMEMBERED_MAX: usize = 4096;
const LOGIN_BYTES_MAX: usize = 1024;

/// The settings of a scheme.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheme {
    /// Users with their passwords, as `htpasswd` writes them.
    pub file: PathBuf,
    /// What clients are told that the password is for.
    pub realm: String,
}

/// All schemes of the node.
#[derive(Default)]
pub struct Guards(BTreeMap<String, Guard>);

struct Guard {
    file: PathBuf,
    /// The header that asks for a password.
    challenge: HeaderValue,
    /// The key of what is remembered, which so tells nothing about passwords.
    key: hmac::Key,
    checks: Arc<Semaphore>,
    /// Number of requests that wait for a check, by client.
    waiting: Mutex<HashMap<IpAddr, usize>>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// When the file was changed last, or why that cannot be found out. `None` before the first look.
    file: Option<Result<Changed, String>>,
    users: Arc<Users>,
    right: HashSet<Print>,
    wrong: HashSet<Print>,
}

type Users = BTreeMap<String, Hash>;

/// When the content was changed, which tools that replace a file may keep, and the inode (seconds, nanoseconds).
type Changed = (SystemTime, i64, i64);

/// A name and password under the guard's key.
type Print = Vec<u8>;

/// Why a request is not admitted.
#[derive(Debug, PartialEq)]
pub enum Barred {
    /// The client has to send a name and a password. Contains the header that asks for them.
    Unknown(HeaderValue),
    /// The node does not have the scheme.
    NoScheme,
    /// Too many passwords of the client wait to be checked.
    TooMany,
}

impl Guards {
    pub fn new(schemes: &BTreeMap<String, Scheme>) -> io::Result<Self> {
        let guards = schemes.iter().map(|(name, scheme)| Ok((name.clone(), Guard::new(scheme)?)));
        let guards = Self(guards.collect::<io::Result<_>>()?);
        guards.renew();
        Ok(guards)
    }

    /// Reads files that have changed. Without its file, a scheme admits nobody, as in fabio.
    pub fn renew(&self) {
        for (name, guard) in &self.0 {
            if let Some(problem) = guard.renew() {
                drivers::complain!("auth \"{name}\": {}: {problem}", guard.file.display());
            }
        }
    }

    /// `given` is the request's `Authorization`.
    pub async fn admit(&self, scheme: &str, client: IpAddr, given: Option<&HeaderValue>) -> Result<(), Barred> {
        let guard = self.0.get(scheme).ok_or(Barred::NoScheme)?;
        let unknown = || Barred::Unknown(guard.challenge.clone());
        let login = given.and_then(Login::parse).ok_or_else(unknown)?;
        if guard.admits(login, client).await? { Ok(()) } else { Err(unknown()) }
    }
}

impl Guard {
    fn new(scheme: &Scheme) -> io::Result<Self> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        let challenge = format!("Basic realm=\"{}\", charset=\"UTF-8\"", scheme.realm.replace(['"', '\\'], ""));
        Ok(Self {
            file: scheme.file.clone(),
            challenge: HeaderValue::try_from(challenge).map_err(io::Error::other)?,
            key: key.map_err(|_| io::Error::other("no random numbers"))?,
            checks: Arc::new(Semaphore::new(CHECKED_AT_ONCE)),
            waiting: Mutex::default(),
            known: Mutex::default(),
        })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what is wrong with the file, if it is new.
    fn renew(&self) -> Option<String> {
        let changed = |file: fs::Metadata| Ok((file.modified()?, file.ctime(), file.ctime_nsec()));
        let found = fs::metadata(&self.file).and_then(changed).map_err(|error| error.to_string());
        if self.known().file.as_ref() == Some(&found) {
            return None;
        }
        let read = || {
            let bytes = fs::read(&self.file).map_err(|error| error.to_string())?;
            usertext::encoding::decode_lossy(&bytes).map_err(|error| error.to_string())
        };
        let text = found.clone().and_then(|_| read());
        let (users, odd) = htpasswd::parse(text.as_deref().unwrap_or_default());
        *self.known() = Known { file: Some(found), users: Arc::new(users), ..Known::default() };
        match text {
            Err(reason) => Some(format!("{reason}; nobody is admitted")),
            Ok(_) if odd.is_empty() => None,
            Ok(_) => Some(format!(
                "no password that can be checked in lines {odd:?}; write them with `htpasswd -B`, in UTF-8"
            )),
        }
    }

    async fn admits(&self, login: Login, client: IpAddr) -> Result<bool, Barred> {
        let print = hmac::sign(&self.key, &login.0).as_ref().to_vec();
        let remembered = || self.known().verdict(&print);
        if let Some(verdict) = remembered() {
            return Ok(verdict);
        }
        let _waiting = Waiting::enter(&self.waiting, client).ok_or(Barred::TooMany)?;
        let Ok(turn) = Arc::clone(&self.checks).acquire_owned().await else { return Ok(false) };
        // Another request of the same client may have been first.
        if let Some(verdict) = remembered() {
            return Ok(verdict);
        }
        let users = Arc::clone(&self.known().users);
        let asked = Arc::clone(&users);
        // The check goes on if the client leaves, and keeps its turn. Otherwise clients could start any number of them.
        let checked = spawn_blocking(move || (login.is_right(&asked), turn)).await;
        let Ok((verdict, _turn)) = checked else { return Ok(false) };
        self.known().remember(&users, print, verdict);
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
        let client = match client.to_canonical() {
            // Clients have whole networks of IPv6 addresses.
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
            four => four,
        };
        let mut all = counts.lock().unwrap_or_else(PoisonError::into_inner);
        let count = all.entry(client).or_default();
        (*count < WAITING_PER_CLIENT_MAX).then(|| {
            *count += 1;
            Self { counts, client }
        })
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut all = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = all.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.client);
            }
        }
    }
}

impl Known {
    fn verdict(&self, print: &Print) -> Option<bool> {
        if self.right.contains(print) { Some(true) } else { self.wrong.contains(print).then_some(false) }
    }

    /// Keeps the verdict, unless the users have changed meanwhile.
    fn remember(&mut self, users: &Arc<Users>, print: Print, verdict: bool) {
        if !Arc::ptr_eq(users, &self.users) {
            return;
        }
        let prints = if verdict { &mut self.right } else { &mut self.wrong };
        if prints.len() == REMEMBERED_MAX {
            prints.clear();
        }
        prints.insert(print);
    }
}

/// What a client has sent: `name:password`.
struct Login(Vec<u8>);

impl Login {
    fn parse(header: &HeaderValue) -> Option<Self> {
        let (kind, encoded) = header.to_str().ok()?.split_once(' ')?;
        let login = STANDARD.decode(encoded.trim()).ok().filter(|login| login.len() <= LOGIN_BYTES_MAX)?;
        kind.eq_ignore_ascii_case("basic").then_some(Self(login))
    }

    fn is_right(&self, users: &Users) -> bool {
        let Some(colon) = self.0.iter().position(|byte| *byte == b':') else { return false };
        let (name, password) = (String::from_utf8_lossy(&self.0[..colon]), &self.0[colon + 1..]);
        // An unknown name takes as long as a wrong password, so that nobody can find out who exists. Only a file with
        // several kinds of hashes tells.
        let (is_known, hash) = match users.get(&*name) {
            Some(hash) => (true, Some(hash)),
            None => (false, users.values().next()),
        };
        hash.is_some_and(|hash| hash.fits(password)) && is_known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const CLIENT: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    fn basic(login: &str) -> HeaderValue {
        HeaderValue::try_from(format!("Basic {}", STANDARD.encode(login))).unwrap()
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
            let admitted = Guards::new(&schemes).unwrap().admit("staff", CLIENT, Some(&basic("ann:secret"))).await;
            assert_eq!(admitted, Ok(()), "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn users_of_the_file_are_admitted_and_the_file_may_change() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("staff");
        let write = |text: &str, seconds| {
            fs::write(&file, text).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::options().write(true).open(&file).unwrap().set_modified(time).unwrap();
        };
        let schemes = [("staff".to_owned(), Scheme { file: file.clone(), realm: "The \"staff\"".to_owned() })].into();
        let guards = Guards::new(&schemes).unwrap();
        let asked = HeaderValue::from_static("Basic realm=\"The staff\", charset=\"UTF-8\"");
        let barred = Err(Barred::Unknown(asked));
        assert_eq!(guards.admit("staff", CLIENT, Some(&basic("ann:secret"))).await, barred, "there is no file");
        write("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n", 1);
        guards.renew();
        for _ in 0..2 {
            assert_eq!(guards.admit("staff", CLIENT, Some(&basic("ann:secret"))).await, Ok(()));
            for wrong in [basic("ann:Secret"), basic("bob:secret"), basic("ann"), HeaderValue::from_static("Basic ?")] {
                assert_eq!(guards.admit("staff", CLIENT, Some(&wrong)).await, barred, "{wrong:?}");
            }
        }
        assert_eq!(guards.admit("staff", CLIENT, None).await, barred);
        assert_eq!(guards.admit("other", CLIENT, None).await, Err(Barred::NoScheme));
        write("bob:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n", 2);
        guards.renew();
        assert_eq!(guards.admit("staff", CLIENT, Some(&basic("ann:secret"))).await, barred);
        assert_eq!(guards.admit("staff", CLIENT, Some(&basic("bob:secret"))).await, Ok(()));
    }

    #[test]
    fn one_client_cannot_make_all_others_wait() {
        let counts = Mutex::default();
        let enter = |client: &str| Waiting::enter(&counts, client.parse().unwrap());
        let waiting: Vec<_> = (0..WAITING_PER_CLIENT_MAX).map(|_| enter("2001:db8::1")).collect();
        assert!(waiting.iter().all(Option::is_some) && enter("2001:db8::2").is_none());
        assert!(enter("2001:db8:0:1::1").is_some() && enter("192.0.2.1").is_some());
        drop(waiting);
        assert!(counts.lock().unwrap().is_empty());
    }

    #[test]
    fn what_is_remembered_is_bounded_and_of_todays_users() {
        let mut known = Known::default();
        let users = Arc::clone(&known.users);
        (0..2 * REMEMBERED_MAX).for_each(|number| known.remember(&users, number.to_be_bytes().to_vec(), false));
        assert!(known.wrong.len() <= REMEMBERED_MAX && known.right.is_empty());
        known.remember(&Arc::default(), Vec::new(), true);
        assert_eq!(known.verdict(&Vec::new()), None);
    }
}
