//! Reads the metadata service of a cloud provider and turns it into Nomad's node attributes. Only used
//! where the configuration names the cloud: elsewhere the address could belong to anybody.

use crate::aws::Metadata;
use crate::{CloudError, Variables, azure, gce};
use serde_json::Value;
use std::collections::BTreeMap;

/// Amazon's metadata keys, and whether their value is unique to this machine.
const AWS: [(&str, bool); 11] = [
    ("ami-id", false),
    ("hostname", true),
    ("instance-id", true),
    ("instance-life-cycle", false),
    ("instance-type", false),
    ("local-hostname", true),
    ("local-ipv4", true),
    ("mac", true),
    ("placement/availability-zone", false),
    ("public-hostname", true),
    ("public-ipv4", true),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    Aws,
    Gce,
    Azure,
}

pub type Attributes = BTreeMap<String, String>;

impl Cloud {
    pub const NAMES: [&'static str; 3] = ["aws", "gce", "azure"];

    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "aws" => Some(Self::Aws),
            "gce" => Some(Self::Gce),
            "azure" => Some(Self::Azure),
            _ => None,
        }
    }

    /// Queries the metadata service, which has the same address for all three providers.
    pub async fn attributes(self) -> Result<Attributes, CloudError> {
        let variables = crate::environment();
        match self {
            Self::Aws => aws(&variables).await,
            Self::Gce => {
                let text = gce::metadata("instance/?recursive=true&alt=json", &variables).await?;
                Ok(gce(&serde_json::from_str(&text).unwrap_or_default()))
            }
            Self::Azure => azure::metadata("instance?api-version=2019-06-04&format=json", &variables)
                .await
                .map(|metadata| azure_attributes(&metadata)),
        }
    }
}

async fn aws(variables: &Variables) -> Result<Attributes, CloudError> {
    let metadata = Metadata::open(variables).await?;
    let mut attributes = Attributes::new();
    for (key, is_unique) in AWS {
        // Not every machine has every key.
        let value = metadata.get(key).await?.unwrap_or_default();
        insert_attribute(&mut attributes, is_unique, &format!("platform.aws.{}", key.replace('/', ".")), &value);
    }
    Ok(attributes)
}

fn gce(metadata: &Value) -> Attributes {
    let mut attributes = Attributes::new();
    let key = |name: &str| format!("platform.gce.{name}");
    for (name, is_unique, value) in [
        ("id", true, &metadata["id"]),
        ("hostname", true, &metadata["hostname"]),
        ("zone", false, &metadata["zone"]),
        ("machine-type", false, &metadata["machineType"]),
        ("cpu-platform", false, &metadata["cpuPlatform"]),
        ("scheduling.automatic-restart", false, &metadata["scheduling"]["automaticRestart"]),
        ("scheduling.on-host-maintenance", false, &metadata["scheduling"]["onHostMaintenance"]),
    ] {
        insert_attribute(&mut attributes, is_unique, &key(name), last_part(&scalar_text(value)));
    }
    for interface in metadata["networkInterfaces"].as_array().into_iter().flatten() {
        let network = key(&format!("network.{}", last_part(&scalar_text(&interface["network"]))));
        insert_attribute(&mut attributes, false, &network, "true");
        insert_attribute(&mut attributes, true, &format!("{network}.ip"), &scalar_text(&interface["ip"]));
        for (number, access) in interface["accessConfigs"].as_array().into_iter().flatten().enumerate() {
            insert_attribute(
                &mut attributes,
                true,
                &format!("{network}.external-ip.{number}"),
                &scalar_text(&access["externalIp"]),
            );
        }
    }
    for tag in metadata["tags"].as_array().into_iter().flatten() {
        insert_attribute(&mut attributes, false, &key(&format!("tag.{}", scalar_text(tag))), "true");
    }
    attributes
}

fn azure_attributes(metadata: &Value) -> Attributes {
    let mut attributes = Attributes::new();
    let compute = &metadata["compute"];
    let interface = &metadata["network"]["interface"][0];
    let address = &interface["ipv4"]["ipAddress"][0];
    for (name, is_unique, value) in [
        ("id", true, &compute["vmId"]),
        ("name", true, &compute["name"]),
        ("location", false, &compute["location"]),
        ("resource-group", false, &compute["resourceGroupName"]),
        ("scale-set", false, &compute["vmScaleSetName"]),
        ("vm-size", false, &compute["vmSize"]),
        ("zone", false, &compute["zone"]),
        ("local-ipv4", true, &address["privateIpAddress"]),
        ("public-ipv4", true, &address["publicIpAddress"]),
        ("mac", true, &interface["macAddress"]),
    ] {
        insert_attribute(&mut attributes, is_unique, &format!("platform.azure.{name}"), &scalar_text(value));
    }
    let tags = scalar_text(&compute["tags"]);
    for (key, value) in tags.split(';').filter_map(|tag| tag.split_once(':')) {
        insert_attribute(&mut attributes, false, &format!("platform.azure.tag.{key}"), value);
    }
    attributes
}

/// Adds an attribute unless its value is empty.
fn insert_attribute(attributes: &mut Attributes, is_unique: bool, key: &str, value: &str) {
    if !value.is_empty() {
        let key = if is_unique { format!("unique.{key}") } else { key.to_owned() };
        attributes.insert(key, value.to_owned());
    }
}

fn scalar_text(value: &Value) -> String {
    match value {
        Value::Null | Value::Array(_) | Value::Object(_) => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// The last part of Google's resource paths, such as `projects/1/zones/europe-west1-b`.
fn last_part(text: &str) -> &str {
    text.rsplit('/').next().unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::process::Command;

    const GCE: &str = r#"{"id":4711,"hostname":"a.c.p.internal","zone":"projects/1/zones/europe-west1-b",
        "machineType":"projects/1/machineTypes/n2-standard-4","cpuPlatform":"Intel Ice Lake","tags":["web"],
        "scheduling":{"automaticRestart":"TRUE","onHostMaintenance":"MIGRATE"},
        "networkInterfaces":[{"ip":"10.0.0.9","network":"projects/1/networks/default","accessConfigs":[{"externalIp":"203.0.113.9"}]}]}"#;
    const AZURE: &str = r#"{"compute":{"name":"vm1","vmId":"13f56399","location":"westeurope","resourceGroupName":"rg","vmSize":"Standard_D4",
        "zone":"1","vmScaleSetName":"","tags":"team:core;tier:a"},
        "network":{"interface":[{"ipv4":{"ipAddress":[{"privateIpAddress":"10.1.0.4","publicIpAddress":""}]},"macAddress":"000D3A"}]}}"#;

    /// Simulates the three metadata services, each answering only requests with its required header.
    fn respond(head: &str) -> (u16, &'static str) {
        let line = head.lines().next().unwrap_or_default();
        let has = |header: &str| head.to_lowercase().contains(header);
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["PUT", "/latest/api/token", _] if has("x-aws-ec2-metadata-token-ttl-seconds: 60") => (200, "t0ken"),
            ["GET", path, _] if path.starts_with("/latest/") && has("x-aws-ec2-metadata-token: t0ken") => match path {
                "/latest/meta-data/instance-type" => (200, "m7g.large"),
                "/latest/meta-data/instance-id" => (200, "i-0abc"),
                "/latest/meta-data/placement/availability-zone" => (200, "eu-central-1a"),
                _ => (404, "not found"),
            },
            ["GET", path, _] if path.starts_with("/computeMetadata/v1/instance/") && has("metadata-flavor: google") => {
                (200, GCE)
            }
            ["GET", path, _] if path.starts_with("/metadata/instance?") && has("metadata: true") => (200, AZURE),
            _ => (401, "unauthorized"),
        }
    }

    fn serve(listener: &TcpListener) {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let (status, body) = respond(&lines.collect::<Vec<_>>().join("\n"));
            let length = body.len();
            drop(write!(stream, "HTTP/1.1 {status} x\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"));
        }
    }

    /// Runs `work` in a network namespace of its own, where the metadata address is free.
    fn with_metadata_service<T: Send>(work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root for a network namespace");
                let set = "ip link set lo up && ip addr add 169.254.169.254/32 dev lo";
                assert!(Command::new("sh").args(["-c", set]).status().unwrap().success());
                let listener = TcpListener::bind("169.254.169.254:80").unwrap();
                std::thread::spawn(move || serve(&listener));
                work()
            });
            inside.join().unwrap()
        })
    }

    #[test]
    #[ignore = "needs root, ip"]
    fn metadata_of_each_cloud_becomes_nomad_attributes() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let [aws, gce, azure] = with_metadata_service(|| {
            Cloud::NAMES.map(|name| runtime().block_on(Cloud::parse(name).unwrap().attributes()).unwrap())
        });
        let check = |attributes: &Attributes, count: usize, expect: &[(&str, &str)]| {
            assert_eq!(attributes.len(), count, "{attributes:#?}");
            expect
                .iter()
                .for_each(|(key, value)| assert_eq!(attributes.get(*key).map(String::as_str), Some(*value), "{key}"));
        };
        let zone = ("platform.aws.placement.availability-zone", "eu-central-1a");
        check(
            &aws,
            3,
            &[zone, ("platform.aws.instance-type", "m7g.large"), ("unique.platform.aws.instance-id", "i-0abc")],
        );
        let address = ("unique.platform.gce.network.default.external-ip.0", "203.0.113.9");
        check(
            &gce,
            11,
            &[
                address,
                ("platform.gce.zone", "europe-west1-b"),
                ("unique.platform.gce.id", "4711"),
                ("platform.gce.tag.web", "true"),
            ],
        );
        check(
            &azure,
            10,
            &[
                ("platform.azure.vm-size", "Standard_D4"),
                ("platform.azure.tag.tier", "a"),
                ("unique.platform.azure.local-ipv4", "10.1.0.4"),
            ],
        );
    }
}
