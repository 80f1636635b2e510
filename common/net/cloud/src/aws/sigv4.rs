//! Signs requests to Amazon's services, and to stores with the interface of S3, by AWS Signature Version 4.

use ring::digest::{SHA256, digest};
use ring::hmac;
use std::collections::BTreeMap;
use std::fmt;
use time::OffsetDateTime;

/// Access keys, and the region in which they are used.
#[derive(Clone, PartialEq, Eq)]
pub struct AwsCredentials {
    pub key: String,
    pub secret: String,
    /// Comes with temporary keys.
    pub token: Option<String>,
    pub region: String,
}

impl fmt::Debug for AwsCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {} in {}", self.key, self.region)
    }
}

/// What a signature covers besides the URL and the headers.
#[derive(Clone, Copy)]
pub(crate) struct Payload<'a> {
    pub method: &'a str,
    /// The digest of the body.
    pub sha256: &'a [u8; 32],
}

impl AwsCredentials {
    /// Headers to add to a GET request for a service such as `s3`. The query's fields are in order, and all characters
    /// but letters, digits and `-._~` escaped. `headers` are other ones to sign, by their names in lower case.
    pub fn sign(
        &self,
        service: &str,
        host: &str,
        path_and_query: &str,
        headers: &[(&'static str, &str)],
        now: OffsetDateTime,
    ) -> BTreeMap<&'static str, String> {
        let payload = Payload { method: "GET", sha256: &pki::sha256(b"") };
        self.sign_payload(service, host, path_and_query, headers, payload, now)
    }

    /// Like [`AwsCredentials::sign`], for any request.
    pub(crate) fn sign_payload(
        &self,
        service: &str,
        host: &str,
        path_and_query: &str,
        headers: &[(&'static str, &str)],
        Payload { method, sha256 }: Payload<'_>,
        now: OffsetDateTime,
    ) -> BTreeMap<&'static str, String> {
        let day = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
        let time = format!("{day}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
        let body = hex::encode(sha256);
        let mut signed = BTreeMap::from([
            ("host", host.to_owned()),
            ("x-amz-content-sha256", body.clone()),
            ("x-amz-date", time.clone()),
        ]);
        signed.extend(headers.iter().map(|(name, value)| (*name, (*value).to_owned())));
        signed.extend(self.token.iter().map(|token| ("x-amz-security-token", token.clone())));
        let names = signed.keys().copied().collect::<Vec<_>>().join(";");
        let lines: String = signed.iter().map(|(name, value)| format!("{name}:{}\n", value.trim())).collect();
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        let request = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body}");
        let scope = format!("{day}/{}/{service}/aws4_request", self.region);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex::encode(digest(&SHA256, request.as_bytes())));
        let key = format!("AWS4{}", self.secret).into_bytes();
        let key = [day.as_str(), &self.region, service, "aws4_request"].iter().fold(key, |key, part| mac(&key, part));
        let signature = hex::encode(mac(&key, &text));
        let authorization =
            format!("AWS4-HMAC-SHA256 Credential={}/{scope},SignedHeaders={names},Signature={signature}", self.key);
        signed.remove("host");
        signed.insert("authorization", authorization);
        signed
    }
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples of AWS's documentation for reading and writing an object.
    #[test]
    fn signatures_are_amazons() {
        let credentials = AwsCredentials {
            key: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            token: None,
            region: "us-east-1".to_owned(),
        };
        let now = OffsetDateTime::from_unix_timestamp(1_369_353_600).expect("a time");
        let headers =
            credentials.sign("s3", "examplebucket.s3.amazonaws.com", "/test.txt", &[("range", "bytes=0-9")], now);
        let signature = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
        assert!(headers["authorization"].ends_with(signature), "{headers:?}");

        let payload = Payload { method: "PUT", sha256: &pki::sha256(b"Welcome to Amazon S3.") };
        let own = [("date", "Fri, 24 May 2013 00:00:00 GMT"), ("x-amz-storage-class", "REDUCED_REDUNDANCY")];
        let headers =
            credentials.sign_payload("s3", "examplebucket.s3.amazonaws.com", "/test%24file.text", &own, payload, now);
        let signature = "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd";
        assert!(headers["authorization"].ends_with(signature), "{headers:?}");
    }
}
