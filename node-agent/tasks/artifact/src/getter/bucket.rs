//! Downloads an object, or all objects below a prefix, from S3 or Google Cloud Storage.

use crate::getter::http::{Authorization, Client};
use crate::{
    ArtifactError, Fetched, Policy, Staging, archive,
    getter::{gcs, s3},
};
use artifact_source::bucket::{AccessKey, Api, Credentials, Location};
use artifact_source::redacted;
use cloud::AwsCredentials;

const PAGE_BYTES_MAX: u64 = 16 << 20;
/// The limit of both S3 and Cloud Storage.
const KEY_BYTES_MAX: usize = 1024;
/// Stores may answer with pages that are empty; a full one has 1,000 objects.
const PAGES_MAX: usize = 1000;

/// Fetches the object with the location's key. If there is none and `may_be_directory`, the key is tried as a prefix.
pub async fn get(
    location: &Location,
    client: Client<'_>,
    may_be_directory: bool,
    staging: &Staging,
    policy: &Policy,
) -> Result<Fetched, ArtifactError> {
    let mut session = Session::new(location, client, staging, policy);
    let (prefix, keys) = if location.is_directory() {
        (location.key.clone(), session.list(&location.key, policy).await?)
    } else {
        match session.download(&object_url(location, &location.key), policy.bytes_max).await {
            // S3 answers 403 for a missing key to those who may not list the whole bucket.
            Err(missing @ (ArtifactError::Status { status: 403 | 404, .. } | ArtifactError::NotGranted { .. }))
                if may_be_directory =>
            {
                let prefix = format!("{}/", location.key);
                match session.list(&prefix, policy).await {
                    Ok(keys) => (prefix, keys),
                    Err(
                        ArtifactError::Status { .. } | ArtifactError::Get { .. } | ArtifactError::NotGranted { .. },
                    ) => return Err(missing),
                    Err(error) => return Err(error),
                }
            }
            downloaded => return downloaded.map(|_| Fetched::File),
        }
    };
    let mut bytes_left = policy.bytes_max;
    for key in keys {
        let name = archive::entry_path(key[prefix.len()..].as_ref())?;
        bytes_left -= session.download(&object_url(location, &key), bytes_left).await.map_err(|error| match error {
            ArtifactError::TooLarge { what, .. } => ArtifactError::TooLarge { what, bytes: policy.bytes_max },
            other => other,
        })?;
        archive::adopt(&staging.download, &staging.tree, &name)?;
    }
    Ok(Fetched::Tree)
}

pub fn object_url(location: &Location, key: &str) -> String {
    match location.api {
        Api::S3 => s3::object_url(&location.bucket, key, location.version.as_deref()),
        Api::Gcs => gcs::object_url(&location.bucket, key, location.version.as_deref()),
    }
}

/// The name of the source, if it would take the node's credentials and the operator has not granted those.
fn withheld(credentials: &Credentials, policy: &Policy) -> Option<&'static str> {
    match credentials {
        Credentials::NodeAws { .. } if !policy.lends_aws_role => Some("s3"),
        Credentials::NodeGoogle if !policy.lends_google_account => Some("gcs"),
        _ => None,
    }
}

struct Session<'a> {
    location: &'a Location,
    client: Client<'a>,
    staging: &'a Staging,
    policy: &'a Policy,
    authorization: Option<Authorization>,
}

impl<'a> Session<'a> {
    fn new(location: &'a Location, client: Client<'a>, staging: &'a Staging, policy: &'a Policy) -> Self {
        let authorization = match location.credentials.clone() {
            Credentials::Job(AccessKey { key, secret, token, region }) => {
                Some(Authorization::S3(AwsCredentials { key, secret, token, region }))
            }
            _ => None,
        };
        Self { location, client, staging, policy, authorization }
    }

    /// Returns the number of bytes.
    async fn download(&mut self, url: &str, bytes_max: u64) -> Result<u64, ArtifactError> {
        let to = &self.staging.download;
        let first = self.client.get(url, self.authorization.as_ref(), bytes_max, to).await;
        if self.authorization.is_some() || !matches!(first, Err(ArtifactError::Status { status: 401 | 403, .. })) {
            return first;
        }
        if let Some(source) = withheld(&self.location.credentials, self.policy) {
            return Err(ArtifactError::NotGranted { url: redacted(url), kind: source });
        }
        let of_node = match &self.location.credentials {
            Credentials::NodeAws { region } => {
                cloud::aws_credentials(region.clone(), "s3:GetObject").await.map(Authorization::S3)
            }
            Credentials::NodeGoogle => cloud::google_storage_token().await.map(Authorization::Bearer),
            Credentials::None | Credentials::Job(_) => return first,
        };
        self.authorization = Some(of_node.map_err(|error| {
            let reason = format!("access denied, and failed to get the node's credentials: {error}");
            ArtifactError::Get { url: redacted(url), reason }
        })?);
        self.client.get(url, self.authorization.as_ref(), bytes_max, to).await
    }

    /// The keys of the files below `prefix`; at least one.
    async fn list(&mut self, prefix: &str, policy: &Policy) -> Result<Vec<String>, ArtifactError> {
        let Location { api, bucket, .. } = self.location;
        let failed = |reason: String| ArtifactError::Get { url: redacted(bucket), reason };
        let mut keys = Vec::new();
        let mut next = None::<String>;
        for _ in 0..PAGES_MAX {
            let url = match api {
                Api::S3 => s3::list_url(bucket, prefix, next.as_deref()),
                Api::Gcs => gcs::list_url(bucket, prefix, next.as_deref()),
            };
            self.download(&url, PAGE_BYTES_MAX).await?;
            let text = std::fs::read_to_string(&self.staging.download).ok();
            let page = text.and_then(|text| if *api == Api::S3 { s3::page(&text) } else { gcs::page(&text) });
            let is_valid = |key: &String| key.starts_with(prefix) && key.len() <= KEY_BYTES_MAX;
            let page = page.filter(|page| page.keys.iter().all(is_valid));
            let page = page.ok_or_else(|| failed(format!("failed to list `{prefix}`: invalid response")))?;
            // Consoles create empty objects that stand for folders.
            keys.extend(page.keys.into_iter().filter(|key| !key.ends_with('/')));
            next = page.next;
            match next {
                _ if keys.len() > policy.files_max => return Err(ArtifactError::TooManyEntries(policy.files_max)),
                None if keys.is_empty() => return Err(failed(format!("no objects found with prefix `{prefix}`"))),
                None => return Ok(keys),
                Some(_) => {}
            }
        }
        Err(failed(format!("failed to list `{prefix}`: more than {PAGES_MAX} pages")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_credentials_are_granted_for_each_source() {
        let of_node = [Credentials::NodeAws { region: "eu-west-1".to_owned() }, Credentials::NodeGoogle];
        let refused = |policy: Policy| of_node.each_ref().map(|credentials| withheld(credentials, &policy));
        assert_eq!(refused(Policy::default()), [Some("s3"), Some("gcs")]);
        assert_eq!(refused(Policy { lends_aws_role: true, ..Policy::default() }), [None, Some("gcs")]);
    }
}
