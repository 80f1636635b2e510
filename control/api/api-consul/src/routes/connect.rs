//! Consul's routes for the service mesh, apart from intentions and config entries.

use crate::connect::{authorize, ca, gateways};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::routes::Requirement::{All, Open};
use api_core::routes::Section;
use api_core::sections;

/// On these routes a task's identity counts even while ACLs are disabled: it says which service the caller is.
pub const FOR_NATIVE_SERVICES: [&str; 2] = ["/v1/agent/connect/authorize", "/v1/mesh/leaf/{name}"];

pub static SECTIONS: &[Section] = sections! {
    "The mesh's certificate authority" on [Main, ConsulDiscovery] {
        GET "/v1/connect/ca/roots" => ca::roots, Open, "Lists the trusted CAs; with `?pem=true` as PEM.";
        GET "/v1/connect/ca/configuration" => ca::configuration, All(Kind::Operator, Read), "Reads the CA's settings.";
        PUT "/v1/connect/ca/configuration" => ca::set_configuration, All(Kind::Operator, Write),
            "Accepts only the settings that are in effect.";
    }
    "Native services and gateways" on [ConsulDiscovery] {
        GET "/v1/agent/connect/ca/roots" => ca::roots, Open, "Lists the trusted CAs.";
        PUT "/v1/mesh/leaf/{name}" => ca::sign, Open,
            "Signs a service's certificate for an agent. The caller needs `service:write`, or is a task of the service.";
        POST "/v1/agent/connect/authorize" => authorize::authorize, Open,
            "Checks whether intentions allow a client of a service, under the same rule.";
        GET "/v1/catalog/gateway-services/{name}" => gateways::services, Open,
            "Lists the services behind a gateway; the handler checks the names.";
        GET "/v1/health/ingress/{name}" => gateways::ingress_health, Open,
            "Lists the ingress gateways of a service with their checks.";
    }
    "Certificates for native services" on [ConsulAgent] {
        GET "/v1/agent/connect/ca/leaf/{name}", Open,
            "Returns a service's certificate and key, by the rule of `/v1/mesh/leaf/{name}`.";
    }
};
