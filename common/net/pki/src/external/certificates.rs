//! TLS certificates from files, for listeners that external clients use: the `.pem` files of a directory, selected by
//! SNI, or a single certificate with its key. Changed files are reloaded.

use crate::external::leaf::Leaf;
use crate::external::provider;
use ordered::CollectMap;
use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, version};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("failed to read certificates from {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "no certificate with a private key in {path}; put both into one .pem file, or NAME-cert.pem and NAME-key.pem"
    )]
    Incomplete { path: PathBuf },
    #[error("the private key does not match the certificate in {path}")]
    Mismatch {
        path: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error("no .pem certificate files in {0}")]
    None(PathBuf),
    #[error("failed to load client CAs from {path}: expected a file with PEM certificates")]
    Authorities {
        path: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Clones share the certificates.
#[derive(Clone, Debug)]
pub struct Certificates {
    source: Source,
    loaded: Arc<RwLock<Loaded>>,
}

#[derive(Clone, Debug)]
enum Source {
    Directory(PathBuf),
    Pair { certificate: PathBuf, key: PathBuf },
}

#[derive(Debug, Default)]
struct Loaded {
    /// Modification times of the files when they were read.
    files: BTreeMap<PathBuf, Option<SystemTime>>,
    /// Keys in the order of their file names.
    keys: Vec<NamedCertificate>,
}

#[derive(Clone, Debug)]
struct NamedCertificate {
    file: PathBuf,
    leaf: Leaf,
}

impl Certificates {
    /// Reads the certificates of a directory, each with its key. An invalid file must not keep the others from being
    /// served, so it is skipped here, and [`Certificates::reload`] returns its error.
    pub fn read(dir: &Path) -> Result<Self, CertificateError> {
        let source = Source::Directory(dir.to_owned());
        let (loaded, _) = Loaded::default().reloaded(&source)?;
        Ok(Self { source, loaded: Arc::new(RwLock::new(loaded)) })
    }

    /// Reads a certificate with its chain, and its key.
    pub fn pair(certificate: &Path, key: &Path) -> Result<Self, CertificateError> {
        let source = Source::Pair { certificate: certificate.to_owned(), key: key.to_owned() };
        let (loaded, failure) = Loaded::default().reloaded(&source)?;
        failure.map_or(Ok(()), Err)?;
        Ok(Self { source, loaded: Arc::new(RwLock::new(loaded)) })
    }

    /// As [`Self::pair`], for files that do not exist yet. [`Self::reload`] reads them.
    pub fn expected_pair(certificate: &Path, key: &Path) -> Self {
        Self {
            source: Source::Pair { certificate: certificate.to_owned(), key: key.to_owned() },
            loaded: Arc::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.loaded.read().keys.is_empty()
    }

    /// Reloads changed files. An invalid file keeps its current certificate, and its error is returned. If no
    /// certificate is left, all stay as they are.
    pub fn reload(&self) -> Result<(), CertificateError> {
        let (fresh, failure) = {
            let loaded = self.loaded.read();
            if !loaded.keys.is_empty() && loaded.files == self.source.files()? {
                return Ok(());
            }
            loaded.reloaded(&self.source)?
        };
        if fresh.keys.is_empty() {
            return Err(failure.unwrap_or_else(|| CertificateError::None(self.source.path().to_owned())));
        }
        *self.loaded.write() = fresh;
        failure.map_or(Ok(()), Err)
    }

    /// The certificates as they were last read, in the order of their files.
    pub fn leaves(&self) -> Vec<(PathBuf, Leaf)> {
        self.loaded.read().keys.iter().map(|named| (named.file.clone(), named.leaf.clone())).collect()
    }

    /// The configuration of a server that speaks these protocols ("h2", "http/1.1"), preferred ones first.
    pub fn server(&self, protocols: &[&str]) -> ServerConfig {
        self.config(protocols, WebPkiClientVerifier::no_client_auth())
    }

    /// As [`Certificates::server`], and requires a client certificate from one of the CAs in the file.
    pub fn server_with_client_auth(
        &self,
        protocols: &[&str],
        authorities: &Path,
    ) -> Result<ServerConfig, CertificateError> {
        let invalid = |source: Box<dyn std::error::Error + Send + Sync>| CertificateError::Authorities {
            path: authorities.to_owned(),
            source,
        };
        let roots = crate::external::read_root_store(authorities).map_err(|error| invalid(error.into()))?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        Ok(self.config(protocols, verifier.map_err(|error| invalid(error.into()))?))
    }

    fn config(&self, protocols: &[&str], clients: Arc<dyn ClientCertVerifier>) -> ServerConfig {
        let builder = ServerConfig::builder_with_provider(provider());
        let builder =
            builder.with_protocol_versions(&[&version::TLS13, &version::TLS12]).expect("ring supports both versions");
        let mut config = builder.with_client_cert_verifier(clients).with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        config
    }
}

impl ResolvesServerCert for Certificates {
    /// Selects a certificate. If the client requests no name, or an unknown one, it gets the first.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let loaded = self.loaded.read();
        let name = hello.server_name().unwrap_or_default().to_lowercase();
        let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default();
        let with = |wanted: &str| loaded.keys.iter().find(|named| named.leaf.names.iter().any(|name| name == wanted));
        with(&name).or_else(|| with(&wildcard)).or(loaded.keys.first()).map(|named| Arc::clone(&named.leaf.key))
    }
}

impl Loaded {
    /// Reads all certificates again. An invalid one stays as it was, and its error is returned too.
    fn reloaded(&self, source: &Source) -> Result<(Self, Option<CertificateError>), CertificateError> {
        let mut fresh = Self { files: source.files()?, keys: Vec::new() };
        let mut failure = None;
        for (file, read) in source.certificates(&fresh.files) {
            match read {
                Ok(named) => fresh.keys.push(named),
                Err(error) => {
                    fresh.keys.extend(self.keys.iter().find(|named| named.file == file).cloned());
                    // Counts as changed until it can be used.
                    fresh.files.remove(&file);
                    failure = Some(error);
                }
            }
        }
        Ok((fresh, failure))
    }
}

impl Source {
    fn path(&self) -> &Path {
        match self {
            Source::Pair { certificate: path, .. } | Source::Directory(path) => path,
        }
    }

    /// Reads the certificates among these files.
    fn certificates(
        &self,
        files: &BTreeMap<PathBuf, Option<SystemTime>>,
    ) -> Vec<(PathBuf, Result<NamedCertificate, CertificateError>)> {
        match self {
            Source::Pair { certificate, key } => vec![(certificate.clone(), NamedCertificate::read(certificate, key))],
            Source::Directory(_) => {
                let certificates = files.keys().filter(|path| !path.to_string_lossy().ends_with("-key.pem"));
                certificates.map(|path| (path.clone(), NamedCertificate::find(path))).collect()
            }
        }
    }

    /// The files with their modification times.
    fn files(&self) -> Result<BTreeMap<PathBuf, Option<SystemTime>>, CertificateError> {
        let paths = match self {
            Source::Pair { certificate, key } => vec![certificate.clone(), key.clone()],
            Source::Directory(dir) => {
                let entries = fs::read_dir(dir).map_err(|source| CertificateError::Io { path: dir.clone(), source })?;
                let files = entries.flatten().map(|entry| entry.path());
                files.filter(|path| path.extension().is_some_and(|kind| kind == "pem")).collect()
            }
        };
        let changed = |path: PathBuf| (path.clone(), fs::metadata(&path).and_then(|file| file.modified()).ok());
        Ok(paths.into_iter().map(changed).collect_map())
    }
}

impl NamedCertificate {
    /// The certificate, with the key from the same file or from the one beside it.
    fn find(path: &Path) -> Result<Self, CertificateError> {
        match PrivateKeyDer::from_pem_slice(&read(path)?) {
            Ok(_) => Self::read(path, path),
            Err(_) => Self::read(path, Path::new(&path.to_string_lossy().replace("-cert.pem", "-key.pem"))),
        }
    }

    fn read(certificate: &Path, key: &Path) -> Result<Self, CertificateError> {
        let incomplete = || CertificateError::Incomplete { path: certificate.to_owned() };
        let chain: Vec<_> = CertificateDer::pem_slice_iter(&read(certificate)?).filter_map(Result::ok).collect();
        chain.first().ok_or_else(incomplete)?;
        let key = PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|_| incomplete())?;
        let leaf = Leaf::from_der(chain, key);
        let leaf = leaf.map_err(|source| CertificateError::Mismatch { path: certificate.to_owned(), source })?;
        Ok(Self { file: certificate.to_owned(), leaf })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CertificateError> {
    read_pem(path).map_err(|source| CertificateError::Io { path: path.to_owned(), source })
}

/// A PEM file as UTF-8. The comments between its blocks may be in any encoding.
pub(crate) fn read_pem(path: &Path) -> std::io::Result<Vec<u8>> {
    usertext::encoding::decode_lossy(&fs::read(path)?).map(String::into_bytes).map_err(std::io::Error::other)
}
