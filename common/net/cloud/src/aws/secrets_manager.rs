//! Values of secrets in AWS Secrets Manager. The secrets themselves are created by the operator.

use crate::aws::client::Service;
use crate::http::ApiRequest;
use crate::{AwsClient, CloudError};
use serde_json::{Value, json};
use std::fmt;

const GET: (&str, &str) = ("secretsmanager.GetSecretValue", "secretsmanager:GetSecretValue");
const PUT: (&str, &str) = ("secretsmanager.PutSecretValue", "secretsmanager:PutSecretValue");
/// A version cannot be changed, so of all who write this one only the first succeeds.
const FIRST_VERSION: &str = "meshctl-first-value-000000000000000";

#[derive(Clone)]
pub struct Secret {
    client: AwsClient,
    /// Its name or ARN.
    id: String,
}

impl Secret {
    pub fn new(client: &AwsClient, id: &str) -> Self {
        Self { client: client.clone(), id: id.to_owned() }
    }

    /// The current value; `None` if there is none. AWS gives the same answer for a secret that does not exist.
    pub async fn get(&self) -> Result<Option<String>, CloudError> {
        let text = match self.call(GET, json!({ "SecretId": self.id })).await {
            Err(error) if error.mentions("ResourceNotFoundException") => return Ok(None),
            text => text?,
        };
        let response: Value = serde_json::from_str(&text).unwrap_or_default();
        let value = response["SecretString"].as_str().map(|value| Some(value.trim().to_owned()));
        value.ok_or_else(|| CloudError::Config(format!("secret {self} holds no text; store a string in it")))
    }

    pub async fn put(&self, value: &str) -> Result<(), CloudError> {
        let version = pki::nonce().map_err(|error| CloudError::Config(error.to_string()))?;
        self.put_version(&hex::encode(&version[..16]), value).await
    }

    /// Stores the value unless there is one, also if others try the same at once. Returns the value that is stored then.
    pub async fn get_or_put(&self, value: &str) -> Result<String, CloudError> {
        if let Some(stored) = self.get().await? {
            return Ok(stored);
        }
        match self.put_version(FIRST_VERSION, value).await {
            // Reads may lag behind writes.
            Ok(()) => Ok(self.get().await?.unwrap_or_else(|| value.to_owned())),
            Err(error) if error.mentions("ResourceExistsException") => self.get().await?.ok_or(error),
            Err(error) => Err(error),
        }
    }

    async fn put_version(&self, version: &str, value: &str) -> Result<(), CloudError> {
        let request = json!({ "SecretId": self.id, "ClientRequestToken": version, "SecretString": value });
        self.call(PUT, request).await.map(drop)
    }

    async fn call(&self, (target, permission): (&str, &'static str), body: Value) -> Result<String, CloudError> {
        let credentials = self.client.credentials(permission).await?;
        let endpoint = Service::SECRETS_MANAGER.endpoint(&self.client.variables, &credentials.region);
        let request = ApiRequest { method: "POST", body: body.to_string(), ..ApiRequest::get(format!("{endpoint}/")) };
        let request = request.header("content-type", "application/x-amz-json-1.1").header("x-amz-target", target);
        Service::SECRETS_MANAGER
            .call(&credentials, request)
            .await
            .map_err(|error| error.with_permission_hint(permission))
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)
    }
}
