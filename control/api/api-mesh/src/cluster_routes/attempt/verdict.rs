//! Puts the outcome of a call into words, with the setting that can cause it. Pure.

use super::entry::Way;
use super::ingress::of_same_host;
use nomad_api::routes::attempt::CallOutcome;

/// A step's name, and why it has failed.
type Failure = (&'static str, String);

pub fn is_connected(outcome: &CallOutcome) -> bool {
    !matches!(outcome, CallOutcome::Refused | CallOutcome::Unreachable(_))
}

pub fn is_success(outcome: &CallOutcome) -> bool {
    matches!(outcome, CallOutcome::Connected | CallOutcome::Answered { status: ..400, .. })
}

/// Whether a problem that a node reports of a service means that it has not opened this kernel port.
pub fn keeps_port_closed(problem: &str, port: u16) -> bool {
    let states =
        ["proto=tcp", "is in use", "is already in use", "is reserved", "is closed", "of the node already belongs"];
    states
        .iter()
        .any(|state| problem.contains(&format!("port {port} {state}")) || problem.contains(&format!(":{port} {state}")))
}

pub fn millis(outcome: &CallOutcome) -> u64 {
    if let CallOutcome::Answered { millis, .. } = outcome { *millis } else { 0 }
}

pub fn describe(outcome: &CallOutcome) -> String {
    match outcome {
        CallOutcome::Refused => "the connection is refused".to_owned(),
        CallOutcome::Unreachable(reason) => format!("failed to connect ({reason})"),
        CallOutcome::Connected => "the connection stays open".to_owned(),
        CallOutcome::TlsFailed(reason) => format!("the TLS handshake fails ({reason})"),
        CallOutcome::WrongCertificate => "the certificate is not for this host".to_owned(),
        CallOutcome::ExpiredCertificate => "the certificate has expired, or is not valid yet".to_owned(),
        CallOutcome::Closed => "the connection is closed without an answer".to_owned(),
        CallOutcome::Silent => "the connection is accepted, but no answer comes within 10s".to_owned(),
        CallOutcome::NotHttp => "the answer is not HTTP/1".to_owned(),
        CallOutcome::Answered { status, millis } => format!("status {status} after {millis}ms"),
    }
}

/// For a failed call to an instance itself.
pub fn of_instance(outcome: &CallOutcome, was_tls: bool, speaks_tls: bool, way: &Way) -> Failure {
    let is_routed = matches!(way, Way::Ingress(_));
    let advice = match (was_tls, speaks_tls) {
        (true, false) if is_routed => "it does not speak TLS; remove `proto=https` from the route's tag",
        (true, false) => "it does not speak TLS; call it with http://",
        (false, true) if is_routed => "it speaks TLS; add `proto=https` to the route's tag",
        (false, true) => "it speaks TLS; call it with https://",
        _ => {
            let advice = match outcome {
                CallOutcome::Silent => "the program hangs, is frozen or is slow; see its log",
                CallOutcome::NotHttp | CallOutcome::Closed if is_routed => {
                    "check the service's `port`, and `proto` in the route's tag"
                }
                CallOutcome::NotHttp | CallOutcome::Closed => "check the service's `port`, and the program's log",
                _ => "see the program's log",
            };
            return ("answer", format!("{}; {advice}", describe(outcome)));
        }
    };
    ("TLS", advice.to_owned())
}

/// For a failed call as the client makes it. `direct` is what the instances answer to the same request.
pub fn of_whole_call(outcome: &CallOutcome, direct: Option<&CallOutcome>, way: &Way) -> Failure {
    let symptom = describe(outcome);
    let is_routed = matches!(way, Way::Ingress(_));
    let is_other_program = matches!(outcome, CallOutcome::Answered { .. } | CallOutcome::NotHttp | CallOutcome::Silent)
        && direct.is_some_and(is_success);
    match outcome {
        _ if is_other_program && matches!(way, Way::KernelPort) => (
            "listener",
            format!(
                "another program seems to have this port of the node: {symptom}, while the instances work; find it with `ss -ltnp`"
            ),
        ),
        CallOutcome::Answered { status, .. } => of_status(*status, direct, way),
        CallOutcome::ExpiredCertificate => ("TLS", format!("{symptom}; replace it")),
        CallOutcome::TlsFailed(_) | CallOutcome::WrongCertificate if is_routed => (
            "TLS",
            format!(
                "{symptom}; no certificate in the variables below `meshctl/certificates/`, in the node's files or from ACME covers it; `meshctl route -node NODE` lists them"
            ),
        ),
        CallOutcome::TlsFailed(_) | CallOutcome::WrongCertificate => {
            ("TLS", format!("{symptom}; check the program's certificate"))
        }
        CallOutcome::Refused | CallOutcome::Unreachable(_) | CallOutcome::Closed if direct.is_some() => (
            "path",
            format!(
                "{symptom}, although the nodes reach the instances; check the caller's network mode, the node's firewall, and `meshctl route drops -node NODE`"
            ),
        ),
        CallOutcome::Refused | CallOutcome::Unreachable(_) => {
            ("connection", format!("{symptom}; check the service's `port`"))
        }
        _ => ("answer", format!("{symptom}; the program may hang or speak another protocol, so see its log")),
    }
}

fn of_status(status: u16, direct: Option<&CallOutcome>, way: &Way) -> Failure {
    let is_of_instance = matches!(direct, Some(CallOutcome::Answered { status: same, .. }) if *same == status);
    let chosen = match way {
        Way::Ingress(explanation) => explanation.chosen.as_ref(),
        Way::Inside | Way::KernelPort => None,
    };
    let Some(chosen) = chosen else {
        let cause = if is_of_instance {
            "the program itself answers so, and its log may say why"
        } else {
            "see the program's log, and the mesh's intentions and config entries"
        };
        return ("answer", format!("status {status}; {cause}"));
    };
    if let Way::Ingress(explanation) = way
        && is_of_instance
        && status == 404
        && options(way, &["strip", "prepend"]).is_none()
        && let Some((route, other)) = explanation.route.as_ref().zip(of_same_host(explanation).next())
    {
        let cause = format!(
            "`{}` gets the request by its route {}, and answers 404; {} is not used: {}",
            chosen.service, route.route, other.route, other.reason
        );
        return ("route", format!("{cause}. Correct those tags, or add `strip` if the program expects another path"));
    }
    if is_of_instance {
        let cause = match options(way, &["strip", "prepend", "host"]) {
            _ if status >= 500 => "see its log".to_owned(),
            Some(rewrites) => format!("the route's {rewrites} changes the request"),
            None => {
                "if it expects another path or host, add `strip`, `prepend` or `host` to the route's tag".to_owned()
            }
        };
        return (
            "answer",
            format!(
                "`{}` itself answers {status} to {} (Host: {}); {cause}",
                chosen.service, chosen.url, chosen.host_header
            ),
        );
    }

    // The ingress has answered, or has changed the request.
    let (step, keys, otherwise): (_, &[&str], _) = match status {
        401 => ("policy", &["auth"], "the program asks for credentials"),
        403 => ("policy", &["allow", "deny", "auth"], "the program refuses the request"),
        429 => ("policy", &["rate_limit", "client_rate_limit"], "the program limits its requests"),
        502 => ("answer", &["proto", "pxyproto", "dial_timeout", "auth"], "check the address and `proto` of the route"),
        508 => ("route", &[], "the route leads back to the ingress, so correct its address"),
        504 => ("answer", &["response_timeout", "dial_timeout"], "check the timeouts in the node's `ingress` block"),
        _ => ("answer", &["auth", "proto", "pxyproto", "strip", "prepend", "host"], "see the program's log"),
    };
    let of_instance =
        direct.map(|direct| format!(", while the instance itself gives {}", describe(direct))).unwrap_or_default();
    match options(way, keys) {
        Some(set) if set == "`proto=https`" && status == 502 && direct.is_some() => {
            ("TLS", "the ingress does not trust the instance's certificate; set `host` to its name, or `tlsskipverify=true`, in the route's tag".to_owned())
        }
        Some(set) if set != "`proto=http`" => (step, format!("status {status}{of_instance}; the route's tag has {set}")),
        _ => ("answer", format!("status {status} from `{}` at {}{of_instance}; {otherwise}", chosen.service, chosen.address)),
    }
}

/// Those of the route's options that have one of these keys.
pub fn options(way: &Way, keys: &[&str]) -> Option<String> {
    let Way::Ingress(explanation) = way else { return None };
    let chosen = explanation.chosen.as_ref()?;
    let target = explanation.route.as_ref()?.targets.iter().find(|target| target.address == chosen.address)?;
    let set = target
        .options
        .split_whitespace()
        .filter(|option| option.split('=').next().is_some_and(|key| keys.contains(&key)));
    Some(set.map(|option| format!("`{option}`")).collect::<Vec<_>>().join(" and ")).filter(|text| !text.is_empty())
}
