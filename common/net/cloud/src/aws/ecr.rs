//! Logins for Amazon's container registry, from this machine's credentials.

use crate::aws::client::Service;
use crate::http::ApiRequest;
use crate::{AwsClient, CloudError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

const PERMISSION: &str = "ecr:GetAuthorizationToken";
const TARGET: &str = "AmazonEC2ContainerRegistry_V20150921.GetAuthorizationToken";

/// The region of a private registry such as `123456789012.dkr.ecr.eu-west-1.amazonaws.com`. `None` for any other host,
/// which must never get a login.
pub fn ecr_region(host: &str) -> Option<&str> {
    let name = host.strip_suffix(".amazonaws.com").or_else(|| host.strip_suffix(".amazonaws.com.cn"))?;
    let is_account = |text: &str| text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_digit());
    // Buckets of S3 can have such names too, followed by `.s3` or `.s3-REGION`.
    let is_region = |text: &str| !text.starts_with("s3") && text.ends_with(|last: char| last.is_ascii_digit());
    match name.split('.').collect::<Vec<_>>()[..] {
        [account, "dkr", "ecr" | "ecr-fips", region] if is_account(account) && is_region(region) => Some(region),
        _ => None,
    }
}

impl AwsClient {
    /// A user name and a password for the registries of the client's region. They are valid for twelve hours.
    pub async fn ecr_login(&self) -> Result<(String, String), CloudError> {
        let credentials = self.credentials(PERMISSION).await?;
        let endpoint = Service::ECR.custom_endpoint(&self.variables);
        let endpoint = endpoint.unwrap_or_else(|| format!("https://api.{}", Service::ECR.host(&credentials.region)));
        let request = ApiRequest { method: "POST", body: "{}".to_owned(), ..ApiRequest::get(format!("{endpoint}/")) };
        let request = request.header("content-type", "application/x-amz-json-1.1").header("x-amz-target", TARGET);
        let response = Service::ECR.call(&credentials, request).await;
        let response = response.map_err(|error| error.with_permission_hint(PERMISSION))?;
        parse_login(&response).ok_or_else(|| CloudError::Config(format!("{endpoint} has sent no login for ECR")))
    }
}

fn parse_login(response: &str) -> Option<(String, String)> {
    let response: Value = serde_json::from_str(response).ok()?;
    let token = STANDARD.decode(response["authorizationData"][0]["authorizationToken"].as_str()?).ok()?;
    let (user, password) = str::from_utf8(&token).ok()?.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_of_ecr_have_a_region() {
        assert_eq!(ecr_region("123456789012.dkr.ecr.eu-west-1.amazonaws.com"), Some("eu-west-1"));
        assert_eq!(ecr_region("123456789012.dkr.ecr.cn-north-1.amazonaws.com.cn"), Some("cn-north-1"));
        for host in [
            "docker.io",
            "public.ecr.aws",
            "123456789012.dkr.ecr.eu-west-1.amazonaws.com.example.net",
            "123456789012.dkr.ecr.s3-eu-west-1.amazonaws.com",
        ] {
            assert_eq!(ecr_region(host), None, "{host}");
        }
    }

    #[test]
    fn the_token_is_a_user_and_a_password() {
        let login = parse_login(r#"{"authorizationData":[{"authorizationToken":"QVdTOnA6dw=="}]}"#);
        assert_eq!(login, Some(("AWS".to_owned(), "p:w".to_owned())));
        assert_eq!(parse_login("{}"), None);
    }
}
