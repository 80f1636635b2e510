//! The node's own credentials for registries, for tasks that specify none. They come from a
//! `config.json` as written by `docker login`, or from a credential helper. Helpers are asked again for
//! each image, because their answers may expire within minutes.

use crate::spec::Auth;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Timeout for a helper, which may have to query a remote service.
const HELPER_TIMEOUT: Duration = Duration::from_secs(30);

const ECR_HELPER: &str = "ecr-login";

/// Docker Hub's name in image names, and its key in configuration files.
const HUB: &str = "docker.io";
const HUB_IN_FILES: &str = "https://index.docker.io/v1/";

/// Where the node's registry credentials come from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryCredentials {
    pub config: Option<PathBuf>,
    /// The helper's short name: `ecr-login` means the program `docker-credential-ecr-login`.
    pub helper: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ConfigFile {
    auths: BTreeMap<String, Entry>,
    cred_helpers: BTreeMap<String, String>,
    creds_store: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Entry {
    /// `user:password` in Base64.
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

/// A helper's response.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    username: String,
    secret: String,
}

#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("failed to read {path}")]
    ReadConfig {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("failed to parse {path}")]
    ParseConfig {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error("invalid `auth` for {registry}: expected `user:password` in Base64")]
    InvalidAuth { registry: String },
    #[error("failed to run {helper}")]
    RunHelper {
        helper: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("failed to log in to ECR")]
    Ecr(#[source] cloud::CloudError),
    #[error("{helper} timed out after {}s", HELPER_TIMEOUT.as_secs())]
    HelperTimeout { helper: PathBuf },
    #[error("{helper} failed: {message}")]
    HelperFailed { helper: PathBuf, message: String },
    #[error("invalid response from {helper}")]
    HelperResponse {
        helper: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

impl RegistryCredentials {
    /// Credentials for the registry of an image: from the file, or else from the helper, as in Nomad. `None` if the
    /// node has none.
    pub async fn for_image(&self, image: &str) -> Result<Option<Auth>, CredentialsError> {
        let registry = registry(image);
        let file = self.config.as_deref().map_or(Ok(ConfigFile::default()), read)?;
        if let Some(auth) = run_named_helper(file.helper(registry), registry).await? {
            return Ok(Some(auth));
        }
        match file.entry(registry) {
            Some(entry) => entry.auth(registry).map(Some),
            None => run_named_helper(self.helper.as_ref(), registry).await,
        }
    }
}

async fn run_named_helper(helper: Option<&String>, registry: &str) -> Result<Option<Auth>, CredentialsError> {
    let Some(helper) = helper.filter(|name| !name.is_empty()) else { return Ok(None) };
    match run_helper(Path::new(&format!("docker-credential-{helper}")), registry).await {
        Err(CredentialsError::RunHelper { source, .. })
            if helper == ECR_HELPER && source.kind() == ErrorKind::NotFound =>
        {
            ecr_login(registry).await
        }
        answered => answered,
    }
}

/// What the helper for ECR does. Other registries get no login.
async fn ecr_login(registry: &str) -> Result<Option<Auth>, CredentialsError> {
    let Some(region) = cloud::ecr_region(registry) else { return Ok(None) };
    let login = cloud::AwsClient::from_env(Some(region.to_owned())).ecr_login().await;
    let (username, password) = login.map_err(CredentialsError::Ecr)?;
    Ok(Some(Auth { username, password, server: registry.to_owned(), ..Auth::default() }))
}

impl ConfigFile {
    fn helper(&self, registry: &str) -> Option<&String> {
        let named = self.cred_helpers.iter().find(|(name, _)| host(name) == registry);
        // Credentials in the file itself take precedence over the credential store.
        let stored = || self.creds_store.as_ref().filter(|_| self.entry(registry).is_none());
        named.map(|(_, helper)| helper).or_else(stored)
    }

    /// `docker login` leaves empty entries for credentials that it stores elsewhere.
    fn entry(&self, registry: &str) -> Option<&Entry> {
        self.auths.iter().find(|(name, entry)| host(name) == registry && !entry.is_empty()).map(|(_, entry)| entry)
    }
}

impl Entry {
    fn is_empty(&self) -> bool {
        [&self.auth, &self.username, &self.identitytoken, &self.registrytoken].into_iter().all(String::is_empty)
    }

    fn auth(&self, registry: &str) -> Result<Auth, CredentialsError> {
        let (username, password) = match self.auth.as_str() {
            "" => (self.username.clone(), self.password.clone()),
            text => decoded(text).ok_or_else(|| CredentialsError::InvalidAuth { registry: registry.to_owned() })?,
        };
        let server = address(registry).to_owned();
        let identity_token = self.identitytoken.clone();
        let registry_token = self.registrytoken.clone();
        Ok(Auth { username, password, server, identity_token, registry_token, ..Auth::default() })
    }
}

fn decoded(text: &str) -> Option<(String, String)> {
    let text = String::from_utf8(STANDARD.decode(text).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some((user.to_owned(), password.trim_end_matches('\0').to_owned()))
}

/// The registry of an image name: `reg.example:5000` for `reg.example:5000/a/b:1`, Docker Hub for a
/// name without a host.
fn registry(image: &str) -> &str {
    let is_host = |part: &&str| part.contains(['.', ':']) || *part == "localhost";
    image.split_once('/').map(|(first, _)| first).filter(is_host).map_or(HUB, host)
}

/// Normalizes a registry's key in a configuration file, which is a host name or, in older files, a URL.
fn host(name: &str) -> &str {
    let plain = name.split_once("://").map_or(name, |(_, rest)| rest);
    match plain.split('/').next().unwrap_or(plain) {
        "index.docker.io" | "registry-1.docker.io" => HUB,
        host => host,
    }
}

fn address(registry: &str) -> &str {
    if registry == HUB { HUB_IN_FILES } else { registry }
}

fn read(path: &Path) -> Result<ConfigFile, CredentialsError> {
    let text = fs::File::open(path).and_then(usertext::encoding::read);
    let text = text.map_err(|source| CredentialsError::ReadConfig { path: path.to_owned(), source })?;
    serde_json::from_str(&text).map_err(|source| CredentialsError::ParseConfig { path: path.to_owned(), source })
}

/// Runs a credential helper, which reads the registry's name from its input and answers in JSON. Its
/// own error message is returned.
async fn run_helper(program: &Path, registry: &str) -> Result<Option<Auth>, CredentialsError> {
    let path = || program.to_owned();
    let run = async {
        let pipes = || Stdio::piped();
        let mut command = Command::new(program);
        command.arg("get").stdin(pipes()).stdout(pipes()).stderr(pipes()).kill_on_drop(true);
        let mut helper = command.spawn()?;
        if let Some(mut input) = helper.stdin.take() {
            match input.write_all(address(registry).as_bytes()).await {
                // A helper may answer or fail without reading its input.
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {}
                written => written?,
            }
        }
        helper.wait_with_output().await
    };
    let timed_out = |_| CredentialsError::HelperTimeout { helper: path() };
    let output = tokio::time::timeout(HELPER_TIMEOUT, run).await.map_err(timed_out)?;
    let output = output.map_err(|source| CredentialsError::RunHelper { helper: path(), source })?;
    let message = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).trim().to_owned();
    if !output.status.success() {
        // The message that helpers use by convention.
        return if message.contains("credentials not found") {
            Ok(None)
        } else {
            Err(CredentialsError::HelperFailed { helper: path(), message })
        };
    }
    let response: HelperResponse = serde_json::from_slice(&output.stdout)
        .map_err(|source| CredentialsError::HelperResponse { helper: path(), source })?;
    let server = address(registry).to_owned();
    Ok(Some(match response.username.as_str() {
        "<token>" => Auth { identity_token: response.secret, server, ..Auth::default() },
        _ => Auth { username: response.username, password: response.secret, server, ..Auth::default() },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_name_their_registries() {
        for (image, expect) in [
            ("redis:7", "docker.io"),
            ("library/redis", "docker.io"),
            ("index.docker.io/library/redis", "docker.io"),
            ("reg.example/a/b:1", "reg.example"),
            ("reg:5000/a", "reg:5000"),
            ("localhost/a@sha256:00", "localhost"),
        ] {
            assert_eq!(registry(image), expect, "{image}");
        }
    }

    #[tokio::test]
    async fn what_docker_login_has_written_is_found_by_registry() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("config.json");
        // me:pa:ss
        let text = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "bWU6cGE6c3M="}, "reg.example": {"identitytoken": "t"},
                       "bad.example": {"auth": "?"}}, "credHelpers": {"gone.example": "no-such-helper"}}"#;
        fs::write(&path, text).expect("writes");
        let credentials = RegistryCredentials { config: Some(path), helper: None };
        let hub = credentials.for_image("redis:7").await.expect("reads").expect("has some");
        assert_eq!((hub.username.as_str(), hub.password.as_str(), hub.server.as_str()), ("me", "pa:ss", HUB_IN_FILES));
        let token = credentials.for_image("reg.example/a").await.expect("reads").expect("has some");
        assert_eq!(token.identity_token, "t");
        assert_eq!(credentials.for_image("other.example/a").await.expect("succeeds"), None);
        assert!(
            credentials.for_image("bad.example/a").await.expect_err("no base64").to_string().contains("bad.example")
        );
        assert!(
            credentials
                .for_image("gone.example/a")
                .await
                .expect_err("no program")
                .to_string()
                .contains("no-such-helper")
        );
        assert_eq!(RegistryCredentials::default().for_image("redis").await.expect("succeeds"), None);
    }

    #[tokio::test]
    async fn helpers_are_asked_by_the_registrys_name() {
        let dir = tempfile::tempdir().expect("dir");
        let program = dir.path().join("helper");
        let script = r#"#!/bin/sh
            read -r name
            case "$1 $name" in
                "get known.example") echo '{"ServerURL": "x", "Username": "me", "Secret": "s"}';;
                "get none.example") echo "credentials not found in native keychain"; exit 1;;
                *) echo "no idea of $name" >&2; exit 2;;
            esac"#;
        // Another process writes it: if this one did, a child that another test starts meanwhile could hold it open,
        // and the kernel runs no program that is open for writing.
        let write = [r#"printf %s "$1" > "$0" && chmod 755 "$0""#, &program.to_string_lossy(), script];
        assert!(std::process::Command::new("/bin/sh").arg("-c").args(write).status().expect("runs").success());
        let known = run_helper(&program, "known.example").await.expect("answers").expect("has some");
        assert_eq!((known.username.as_str(), known.password.as_str()), ("me", "s"));
        assert_eq!(run_helper(&program, "none.example").await.expect("succeeds"), None);
        assert!(
            run_helper(&program, "x.example").await.expect_err("fails").to_string().contains("no idea of x.example")
        );
    }

    #[tokio::test]
    async fn the_file_comes_before_the_helper() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("config.json");
        let text = r#"{"auths": {"reg.example": {"username": "me"}, "empty.example": {}}, "credsStore": ""}"#;
        fs::write(&path, text).expect("writes");
        let credentials = RegistryCredentials { config: Some(path), helper: Some("no-such-helper".to_owned()) };
        assert_eq!(credentials.for_image("reg.example/a").await.expect("reads").expect("has some").username, "me");
        for image in ["empty.example/a", "other.example/a"] {
            assert!(
                credentials.for_image(image).await.expect_err("asks the helper").to_string().contains("no-such-helper"),
                "{image}"
            );
        }
    }
}
