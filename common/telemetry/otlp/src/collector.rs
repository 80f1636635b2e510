//! Where a collector is, and how to authenticate to it.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collector {
    /// A base URL, such as `http://127.0.0.1:4318`. `/v1/traces` or `/v1/logs` is appended, unless it ends so.
    pub endpoint: String,
    pub headers: BTreeMap<String, String>,
    /// Headers whose values are in files. These are read for each request, so secrets can be rotated.
    pub header_files: BTreeMap<String, PathBuf>,
    pub tls: TlsFiles,
    /// Time limit for one request.
    pub timeout: Duration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsFiles {
    /// The CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// A client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name that the collector's certificate must have, if that is not the endpoint's host.
    pub server_name: Option<String>,
}

impl From<config::OtlpCollector> for Collector {
    fn from(settings: config::OtlpCollector) -> Self {
        let config::OtlpCollector { endpoint, headers, header_files, tls, timeout } = settings;
        let config::ClientTls { ca_file, certificate, server_name } = tls;
        Self { endpoint, headers, header_files, tls: TlsFiles { ca_file, certificate, server_name }, timeout }
    }
}

impl Collector {
    pub fn new(endpoint: impl Into<String>) -> Self {
        Self {
            endpoint: endpoint.into(),
            headers: BTreeMap::new(),
            header_files: BTreeMap::new(),
            tls: TlsFiles::default(),
            timeout: Duration::from_secs(10),
        }
    }
}

/// Leaves out the values of headers, which are usually secrets.
impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collector")
            .field("endpoint", &self.endpoint)
            .field("headers", &self.headers.keys())
            .field("header_files", &self.header_files)
            .field("tls", &self.tls)
            .field("timeout", &self.timeout)
            .finish()
    }
}
