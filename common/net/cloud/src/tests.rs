//! Discovery against a local server that mocks the cloud APIs.

use super::*;
use std::sync::{Arc, Mutex as StdMutex};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

const INSTANCES: &str = "<DescribeInstancesResponse><reservationSet><item><instancesSet>\
    <item><privateIpAddress>10.0.0.2</privateIpAddress></item><item><privateIpAddress>10.0.0.1</privateIpAddress></item>\
    </instancesSet></item></reservationSet></DescribeInstancesResponse>";
const KEYS: &str = r#"{"Code":"Success","AccessKeyId":"AKID","SecretAccessKey":"s","Token":"t0"}"#;

/// Responds to a request, given in lower case with its body.
fn respond(request: &str) -> (u16, &'static str) {
    let has = |part: &str| request.contains(part);
    let path = request.split(' ').nth(1).unwrap_or_default();
    match path.split('?').next().unwrap_or_default() {
        "/latest/api/token" if request.starts_with("put") => (200, "imds"),
        "/latest/meta-data/placement/region" if has("token: imds") => (200, "eu-west-1"),
        "/latest/meta-data/iam/security-credentials/" if has("token: imds") => (200, "servers"),
        "/latest/meta-data/iam/security-credentials/servers" if has("token: imds") => (200, KEYS),
        "/container" if has("authorization: of-task") => (200, KEYS),
        "/" if has("credential=throttled/") => (
            503,
            "<Response><Errors><Error><Code>RequestLimitExceeded</Code><Message>Slow down</Message></Error></Errors></Response>",
        ),
        "/" if has("assumerolewithwebidentity") && has("webidentitytoken=jwt")
            || has("action=assumerole&externalid=e&rolearn=r&") && has("credential=base/") && has("/sts/") =>
        {
            (
                200,
                "<r><Credentials><AccessKeyId>AKID</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t0</SessionToken></Credentials></r>",
            )
        }
        "/" if has("credential=denied/") => (
            403,
            "<Response><Errors><Error><Code>UnauthorizedOperation</Code><Message>You may not</Message></Error></Errors></Response>",
        ),
        "/" if has("credential=akid/")
            && has("/eu-west-1/ec2/aws4_request")
            && has("token: t0")
            && has("filter.1.name=tag%3arole&filter.1.value.1=mesh%20server&") =>
        {
            (200, INSTANCES)
        }
        "/computemetadata/v1/project/project-id" if has("metadata-flavor: google") => (200, "p1"),
        "/computemetadata/v1/instance/service-accounts/default/token" => (200, r#"{"access_token":"g0"}"#),
        "/compute/v1/projects/p1/aggregated/instances" if has("authorization: bearer g0") => (
            200,
            r#"{"items":{"zones/a-b":{"instances":[{"status":"RUNNING","tags":{"items":["mesh"]},"networkInterfaces":[{"networkIP":"10.0.0.3"}]}]}}}"#,
        ),
        "/metadata/instance/compute" if has("metadata: true") => (200, r#"{"subscriptionId":"s1"}"#),
        "/metadata/identity/oauth2/token" if has("metadata: true") => (200, r#"{"access_token":"a0"}"#),
        "/subscriptions/s1/providers/microsoft.network/networkinterfaces" if has("authorization: bearer a0") => (
            200,
            r#"{"value":[{"tags":{"role":"mesh"},"properties":{"ipConfigurations":[{"properties":{"privateIPAddress":"10.0.0.4"}}]}}]}"#,
        ),
        _ => (400, "unexpected request"),
    }
}

async fn serve(mut stream: TcpStream, requests: Arc<StdMutex<Vec<String>>>) -> io::Result<()> {
    let mut head = String::new();
    let mut reader = BufReader::new(&mut stream);
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head).await? > 0 {}
    let head = head.to_lowercase();
    let length = head.split("content-length: ").nth(1).and_then(|rest| rest.split("\r\n").next()?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).await?;
    let request = head + &String::from_utf8_lossy(&body).to_lowercase();
    let (status, text) = respond(&request);
    requests.lock().unwrap().push(request);
    let length = text.len();
    stream.write_all(format!("HTTP/1.1 {status} x\r\ncontent-length: {length}\r\n\r\n{text}").as_bytes()).await
}

/// Starts the server. Returns its address, and the requests that it gets.
async fn start() -> (String, Arc<StdMutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let requests = Arc::<StdMutex<Vec<String>>>::default();
    let recorded = Arc::clone(&requests);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&recorded)));
        }
    });
    (address, requests)
}

async fn discover_with(query: &str, variables: &[(&str, &str)]) -> Result<Vec<String>, String> {
    // The real home directory may have credentials.
    let variables = [("HOME", "/none")].iter().chain(variables);
    let variables = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let found = discover(&CloudQuery::parse(query).unwrap(), &variables).await;
    found.map(|found| found.iter().map(SocketAddr::to_string).collect()).map_err(|error| error.to_string())
}

#[tokio::test]
async fn each_cloud_is_queried_with_its_credentials() {
    let (address, _) = start().await;
    let url = format!("http://{address}");
    let dir = std::env::temp_dir().join(format!("meshctl-cloud-{}", std::process::id()));
    std::fs::write(&dir, "jwt\n").unwrap();
    let file = dir.to_str().unwrap();
    let keys = format!("{file}.keys");
    std::fs::write(&keys, "[mesh]\naws_access_key_id=AKID\naws_secret_access_key=s\naws_session_token=t0\n").unwrap();
    let amazon = format!("provider=aws tag_key=role tag_value=\"mesh server\" endpoint={url}");
    let servers = Ok(vec!["10.0.0.1:4647".to_owned(), "10.0.0.2:4647".to_owned()]);
    let region = ("AWS_REGION", "eu-west-1");
    for variables in [
        vec![("AWS_EC2_METADATA_SERVICE_ENDPOINT", url.as_str())],
        vec![region, ("AWS_ACCESS_KEY_ID", "AKID"), ("AWS_SECRET_ACCESS_KEY", "s"), ("AWS_SESSION_TOKEN", "t0")],
        vec![region, ("AWS_SHARED_CREDENTIALS_FILE", &keys), ("AWS_PROFILE", "mesh")],
        vec![region, ("AWS_WEB_IDENTITY_TOKEN_FILE", file), ("AWS_ROLE_ARN", "r"), ("AWS_ENDPOINT_URL_STS", &url)],
        vec![
            region,
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{url}/container")),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "of-task"),
        ],
    ] {
        assert_eq!(discover_with(&amazon, &variables).await, servers, "{variables:?}");
    }
    let lost = discover_with(&amazon, &[region, ("AWS_SHARED_CREDENTIALS_FILE", &keys)]).await;
    assert!(lost.is_err_and(|error| error.starts_with("profile [default] in ") && error.ends_with("does not exist")));
    std::fs::remove_file(&dir).unwrap();
    std::fs::remove_file(&keys).unwrap();
    let google = format!("provider=gce tag_value=mesh port=5647 endpoint={url}");
    assert_eq!(discover_with(&google, &[("GCE_METADATA_HOST", &address)]).await, Ok(vec!["10.0.0.3:5647".to_owned()]));
    let azure = format!("provider=azure tag_name=role tag_value=mesh endpoint={url}");
    let found = discover_with(&azure, &[("AZURE_POD_IDENTITY_AUTHORITY_HOST", &url)]).await;
    assert_eq!(found, Ok(vec!["10.0.0.4:4647".to_owned()]));
    let half =
        discover_with(&format!("{azure} secret_access_key=s"), &[("AZURE_POD_IDENTITY_AUTHORITY_HOST", &url)]).await;
    assert!(half.is_err_and(|error| error.contains("needs tenant_id and client_id")));
}

#[tokio::test]
async fn a_missing_permission_is_named() {
    let (address, _) = start().await;
    let query = format!(
        "provider=aws tag_key=a tag_value=b region=r access_key_id=denied secret_access_key=s endpoint=http://{address}"
    );
    let error = discover_with(&query, &[]).await.expect_err("refused");
    let expected = format!(
        "{address} returned status 403: UnauthorizedOperation: You may not; grant ec2:DescribeInstances to the caller"
    );
    assert_eq!(error, expected);
}

#[tokio::test]
async fn results_are_cached() {
    let (address, requests) = start().await;
    let query = format!(
        "provider=aws tag_key=a tag_value=b region=r access_key_id=denied secret_access_key=s endpoint=http://{address}"
    );
    let first = resolve(&query).await;
    let second = resolve(&query).await;
    assert_eq!(first.expect_err("refused").to_string(), second.expect_err("refused").to_string());
    assert_eq!(requests.lock().unwrap().len(), 1);
    assert!(!redact(&query).contains("secret"), "{}", redact(&query));
}

#[tokio::test]
async fn an_unresponsive_cloud_delays_no_other_query() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, _) = start().await;
    let query = |address: &str| {
        format!(
            "provider=aws tag_key=c tag_value=d region=r access_key_id=denied secret_access_key=s endpoint=http://{address}"
        )
    };
    let waits = query(&silent.local_addr().unwrap().to_string());
    let waiting = tokio::spawn(async move { resolve(&waits).await });
    let _connection = silent.accept().await.unwrap();
    assert!(resolve(&query(&address)).await.is_err());
    assert!(!waiting.is_finished());
    waiting.abort();
}

#[tokio::test]
async fn region_and_role_come_from_the_aws_config_file() {
    let (address, _) = start().await;
    let url = format!("http://{address}");
    let home = tempfile::tempdir().unwrap();
    let config = "[default]\nregion = eu-west-1\nrole_arn = r\nexternal_id = e\nsource_profile = base\n\
        [profile base]\naws_access_key_id = BASE\naws_secret_access_key = s\n";
    std::fs::create_dir(home.path().join(".aws")).unwrap();
    std::fs::write(home.path().join(".aws/config"), config).unwrap();
    let variables = [
        ("HOME", home.path().to_str().unwrap()),
        ("AWS_ENDPOINT_URL_STS", &url),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &format!("{url}/absent")),
    ];
    let found =
        discover_with(&format!("provider=aws tag_key=role tag_value=\"mesh server\" endpoint={url}"), &variables).await;
    assert_eq!(found.unwrap(), ["10.0.0.1:4647", "10.0.0.2:4647"]);
}

#[tokio::test]
async fn throttling_backs_off_until_a_request_succeeds() {
    let (address, _) = start().await;
    let query = format!(
        "provider=aws tag_key=a tag_value=b region=r access_key_id=throttled secret_access_key=s endpoint=http://{address}"
    );
    let throttled = discover(&CloudQuery::parse(&query).unwrap(), &Variables::new()).await;
    let now = Instant::now();
    let mut last = None;
    for (found, seconds) in [(throttled.clone(), 20), (throttled.clone(), 40), (throttled, 80), (Ok(Vec::new()), 10)] {
        let cached = CachedResult::new(found, last.as_ref(), now);
        assert!((seconds..=seconds * 3 / 2).contains(&(cached.expires - now).as_secs()), "{seconds}");
        last = Some(cached);
    }
    let google = CloudError::Status { host: "h".into(), status: 403, reason: "Rate Limit Exceeded".into() };
    assert!(google.with_permission_hint("a permission").is_throttling());
}
