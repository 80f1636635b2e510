//! Users and their hashed passwords, as Apache's `htpasswd` writes them: bcrypt, `$apr1$` (MD5), `{SHA}` and `{SSHA}`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use std::collections::BTreeMap;
use subtle::ConstantTimeEq;

/// Greatest cost of bcrypt. One check then takes about a second.
const BCRYPT_COST_MAX: u8 = 14;

#[derive(Clone, Debug, PartialEq)]
pub enum Hash {
    Bcrypt(String),
    /// MD5, repeated a thousand times: `$apr1$`, or `$1$` as in old `/etc/shadow`.
    Md5 {
        magic: &'static str,
        salt: String,
        digest: String,
    },
    /// SHA-1 of the password and the salt, which may be empty.
    Sha1 {
        digest: Vec<u8>,
        salt: Vec<u8>,
    },
}

/// Parses a file. Also returns the numbers of invalid or unsupported lines.
pub fn parse(text: &str) -> (BTreeMap<String, Hash>, Vec<usize>) {
    let mut users = BTreeMap::new();
    let mut problems = Vec::new();
    let text = usertext::encoding::normalize(text);
    for (number, line) in text.lines().enumerate().map(|(index, line)| (index + 1, line.trim())) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // A name that was not valid UTF-8 would never match.
        let user = line.split_once(':').filter(|(name, _)| !name.contains(char::REPLACEMENT_CHARACTER));
        match user.and_then(|(name, hash)| Some((name.to_owned(), Hash::parse(hash)?))) {
            Some((name, hash)) => drop(users.insert(name, hash)),
            None => problems.push(number),
        }
    }
    (users, problems)
}

impl Hash {
    fn parse(text: &str) -> Option<Self> {
        if let Some(encoded) = text.strip_prefix("{SHA}").or_else(|| text.strip_prefix("{SSHA}")) {
            let mut digest = STANDARD.decode(encoded).ok()?;
            let salt = (digest.len() >= SHA1_OUTPUT_LEN).then(|| digest.split_off(SHA1_OUTPUT_LEN))?;
            return Some(Self::Sha1 { digest, salt });
        }
        let magic = ["$apr1$", "$1$"].into_iter().find(|magic| text.starts_with(magic));
        if let Some(magic) = magic {
            let (salt, digest) = text[magic.len()..].split_once('$')?;
            return Some(Self::Md5 { magic, salt: salt.to_owned(), digest: digest.to_owned() });
        }
        let rest = ["$2y$", "$2a$", "$2b$"].into_iter().find_map(|version| text.strip_prefix(version))?;
        let cost: u8 = rest.split_once('$')?.0.parse().ok()?;
        let is_whole = text.is_ascii() && text.len() == 60 && cost <= BCRYPT_COST_MAX;
        is_whole.then(|| Self::Bcrypt(text.to_owned()))
    }

    /// Verifies a password, in time that does not depend on where it differs.
    pub fn verify(&self, password: &[u8]) -> bool {
        match self {
            // As in Apache, bytes after the 72nd do not count.
            Self::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Self::Md5 { magic, salt, digest } => {
                crypt_md5(password, magic.as_bytes(), salt.as_bytes()).as_bytes().ct_eq(digest.as_bytes()).into()
            }
            Self::Sha1 { digest: expect, salt } => {
                digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password, salt].concat()).as_ref().ct_eq(expect).into()
            }
        }
    }
}

/// The MD5 scheme of FreeBSD's crypt(3), which Apache uses with a magic of its own.
fn crypt_md5(password: &[u8], magic: &[u8], salt: &[u8]) -> String {
    let salt = &salt[..salt.len().min(8)];
    let once = Md5::digest([password, salt, password].concat());
    let mut first = [password, magic, salt].concat();
    first.extend(once.iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        first.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut digest = Md5::digest(first);
    for round in 0..1000 {
        let mut context = Md5::new();
        let (begin, end): (&[u8], &[u8]) = if round % 2 == 1 { (password, &digest) } else { (&digest, password) };
        context.update(begin);
        if round % 3 != 0 {
            context.update(salt);
        }
        if round % 7 != 0 {
            context.update(password);
        }
        context.update(end);
        digest = context.finalize();
    }
    let group = |bytes: [usize; 3]| encode(bytes.map(|index| digest[index]), 4);
    let groups = [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]].map(group);
    groups.concat() + &encode([0, 0, digest[11]], 2)
}

/// Encodes three bytes in crypt(3)'s alphabet, the lowest six bits first.
fn encode(bytes: [u8; 3], count: u32) -> String {
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let bits = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]);
    (0..count).map(|index| char::from(ALPHABET[(bits >> (6 * index)) as usize & 63])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_verify_against_their_hashes() {
        let bcrypt = bcrypt::hash("secret", 4).unwrap();
        for (hash, password) in [
            ("$apr1$8sFt66rZ$A3wvxF9tNgUV2SZO3lx1m.", "myPassword"),
            ("$apr1$r31$VhYBNuSclDwcMVhdpOx.I0", ""),
            ("$apr1$abcdefgh$23QjFsOnWndy9SqaCNR6F0", "a much longer password than sixteen bytes, ünïcode"),
            ("$1$abcdefgh$znAnv9M.XU2pRYfmSs46h/", "x"),
            ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
            ("{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0", "secret"),
            (&bcrypt, "secret"),
        ] {
            let hash = Hash::parse(hash).unwrap_or_else(|| panic!("{hash}"));
            assert!(hash.verify(password.as_bytes()), "{hash:?}");
            assert!(!hash.verify(format!("{password}x").as_bytes()), "{hash:?}");
        }
    }

    #[test]
    fn unsupported_lines_are_reported() {
        let text = "# staff\nann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n\nbob:plain\ncarl\ndora:$6$salt$digest\n\
                    eve:{SHA}c2hvcnQ=\nfay:$2y$31$aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\n";
        let (users, problems) = parse(text);
        let names: Vec<&str> = users.keys().map(String::as_str).collect();
        assert_eq!((names, problems), (vec!["ann"], vec![4, 5, 6, 7, 8]));
    }
}
