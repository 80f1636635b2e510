//! Evaluates which mode the uplink has or will get, and what would allow native XDP.

use super::facts::Uplink;
use super::finding::Finding;
use agent_net::limits::{self, Adjustment, Safety, Support};
use bpf_loader::netdev::nic::{NativeXdpTrial, Nic, XdpMode};
use usertext::one_line;

const CHECK: &str = "xdp";
const TRY: &str = "`meshctl doctor -try-xdp`";

/// `will_be_tuned`: no agent runs yet, and the configuration has `tune_uplink`.
pub fn native_xdp(uplink: &Uplink, will_be_tuned: bool) -> Finding {
    let name = &uplink.name;
    if uplink.is_tc_configured {
        return Finding::good(CHECK, format!("{name} uses TC: `uplink_mode` or `kernel_port_interfaces` asks for it"));
    }
    match (&uplink.trial, uplink.xdp_mode) {
        (_, Some(XdpMode::Native)) if uplink.running_mode.as_ref().is_none_or(|(mode, _)| mode != "tc") => {
            let reason = uplink.running_mode.as_ref().map(|(_, reason)| format!(": {reason}")).unwrap_or_default();
            return Finding::good(CHECK, format!("{name} runs a native XDP program{reason}"));
        }
        (Some(Ok(NativeXdpTrial::Accepted)), _) if uplink.running_mode.is_none() => {
            return Finding::good(CHECK, format!("the driver of {name} accepted a native program"));
        }
        (Some(Err(error)), _) => return Finding::warning(CHECK, one_line(error), "run this command as root"),
        _ => {}
    }
    let refusal = refusal(uplink);
    let Some(card) = &uplink.card else { return without_advice(uplink, refusal) };
    let Support::Limited(limits) = limits::support(card) else { return without_advice(uplink, refusal) };
    let driver = format!("the {} driver of {name}", card.driver);
    let required = limits.required(card);
    let if_refused = limits.if_refused(card);
    let certain = if required.is_empty() && refusal.is_some() { if_refused.into_iter().collect() } else { required };
    match (&certain[..], if_refused, refusal) {
        ([], None, None) => Finding::good(CHECK, format!("the settings are within the limits of {driver}")),
        ([], None, refusal) => without_advice(uplink, refusal),
        _ if will_be_tuned => Finding::good(CHECK, format!("the agent will adjust {name} to its driver (tune_uplink)")),
        ([], Some(change), _) => Finding::warning(
            CHECK,
            format!("some builds of {driver} refuse native XDP if {}", change.reason(card)),
            format!("test it with {TRY}; if it is refused, {}", remedy(name, &[change])),
        ),
        (changes, ..) => {
            let found = format!("{driver} cannot run native XDP, so TC is used: {}", reasons(card, changes));
            Finding::warning(CHECK, found, remedy(name, changes))
        }
    }
}

/// Why the node uses TC, if that is known.
fn refusal(uplink: &Uplink) -> Option<String> {
    match (&uplink.running_mode, &uplink.trial, &uplink.safety) {
        (Some((mode, reason)), ..) if mode == "tc" => Some(reason.clone()),
        (_, Some(Ok(NativeXdpTrial::Refused(message))), _) => Some(format!("the driver refused native XDP: {message}")),
        (.., Safety::Unsafe(reason)) => Some(reason.clone()),
        _ => None,
    }
}

/// The finding if no setting would allow native XDP.
fn without_advice(uplink: &Uplink, refusal: Option<String>) -> Finding {
    let name = &uplink.name;
    let found = match refusal {
        Some(reason) => format!("{name} uses TC: {reason}"),
        None if uplink.safety == Safety::Safe => format!("the driver of {name} is known to run native XDP"),
        None => format!("{name} uses TC until native XDP has passed a test with another node"),
    };
    Finding::good(CHECK, found)
}

/// The finding for an interface that has a generic program of other software, beside which none can be attached.
pub fn foreign_program(uplink: &Uplink) -> Option<Finding> {
    let name = &uplink.name;
    (uplink.xdp_mode == Some(XdpMode::Generic)).then(|| {
        let found = format!("{name} has a generic XDP program of other software");
        Finding::warning(
            CHECK,
            found,
            format!("find it with `bpftool net show dev {name}`; remove it, or restart the upgraded agent"),
        )
    })
}

fn reasons(card: &Nic, changes: &[Adjustment]) -> String {
    changes.iter().map(|change| change.reason(card)).collect::<Vec<_>>().join("; ")
}

fn remedy(name: &str, changes: &[Adjustment]) -> String {
    let commands: Vec<String> = changes.iter().map(|change| change.command(name)).collect();
    format!(
        "run `{}`, or set `client {{ tune_uplink = true }}`, which also survives reboots and DHCP renewals; or keep TC with \
         `client {{ uplink_mode = \"tc\" }}`",
        commands.join(" && ")
    )
}
