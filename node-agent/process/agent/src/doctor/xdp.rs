//! Evaluates whether the uplink's driver runs XDP natively, and what would make it.

use super::facts::Uplink;
use super::finding::Finding;
use agent_net::limits::{self, Adjustment, Support};
use bpf_loader::netdev::nic::{NativeXdpTrial, Nic, XdpMode};
use usertext::one_line;

const CHECK: &str = "xdp";
const TRY: &str = "`meshctl doctor -try-xdp`";

/// `will_be_tuned`: no agent runs yet, and the configuration has `tune_uplink`.
pub fn native_xdp(uplink: &Uplink, will_be_tuned: bool) -> Finding {
    let name = &uplink.name;
    match (&uplink.trial, uplink.xdp_mode) {
        (_, Some(XdpMode::Native)) => return Finding::good(CHECK, format!("{name} runs a native XDP program")),
        (Some(Ok(NativeXdpTrial::Accepted)), _) => {
            return Finding::good(CHECK, format!("the driver of {name} accepted a native program"));
        }
        (Some(Err(error)), _) => return Finding::warning(CHECK, one_line(error), "run this command as root"),
        _ => {}
    }
    let refusal = refusal(uplink);
    let Some(card) = &uplink.card else { return without_limits(name, refusal) };
    let driver = format!("the {} driver of {name}", card.driver);
    let limits = match limits::support(card) {
        Support::Limited(limits) => limits,
        Support::Impossible(reason) => {
            let advice = "the node works, but forwards more slowly; use another kernel or machine type if that matters";
            return Finding::warning(CHECK, format!("{driver} cannot run native XDP: {reason}"), advice);
        }
        Support::Unknown => return without_limits(name, refusal),
    };
    let required = limits.required(card);
    let if_refused = limits.if_refused(card);
    let certain = if required.is_empty() && refusal.is_some() { if_refused.into_iter().collect() } else { required };
    match (&certain[..], if_refused, refusal) {
        ([], None, None) => Finding::good(CHECK, format!("the settings are within the limits of {driver}")),
        ([], None, refusal) => without_limits(name, refusal),
        _ if will_be_tuned => Finding::good(CHECK, format!("the agent will adjust {name} to its driver (tune_uplink)")),
        ([], Some(change), _) => Finding::warning(
            CHECK,
            format!("some builds of {driver} refuse native XDP if {}", change.reason(card)),
            format!("test it with {TRY}; if it is refused, {}", remedy(name, &[change])),
        ),
        (changes, ..) => {
            let found = format!("{driver} refuses native XDP: {}", reasons(card, changes));
            Finding::warning(CHECK, found, remedy(name, changes))
        }
    }
}

/// What was found and what to do, if the driver is known to have refused.
fn refusal(uplink: &Uplink) -> Option<(String, &'static str)> {
    let name = &uplink.name;
    match &uplink.trial {
        Some(Ok(NativeXdpTrial::Refused(reason))) => Some((
            format!("the driver of {name} refused a native program: {reason}"),
            "see `dmesg` for details; without native XDP the node works, but forwards more slowly",
        )),
        _ if uplink.is_generic_xdp => Some((
            format!("{name} runs XDP in generic mode, which is several times slower than native mode"),
            "`meshctl route` shows the reason; fix that and restart the agent",
        )),
        _ => None,
    }
}

/// The finding if the table of drivers has no advice.
fn without_limits(name: &str, refusal: Option<(String, &str)>) -> Finding {
    match refusal {
        Some((found, advice)) => Finding::warning(CHECK, found, advice),
        None => Finding::good(CHECK, format!("no limits are known for the driver of {name}; test it with -try-xdp")),
    }
}

/// The finding for an interface that has a generic program of other software, beside which none can be attached.
pub fn foreign_program(uplink: &Uplink) -> Option<Finding> {
    let name = &uplink.name;
    (uplink.xdp_mode == Some(XdpMode::Generic) && !uplink.is_generic_xdp).then(|| {
        let found = format!("{name} has a generic XDP program that does not belong to this node");
        Finding::warning(CHECK, found, format!("find it with `bpftool net show dev {name}` and remove it"))
    })
}

fn reasons(card: &Nic, changes: &[Adjustment]) -> String {
    changes.iter().map(|change| change.reason(card)).collect::<Vec<_>>().join("; ")
}

fn remedy(name: &str, changes: &[Adjustment]) -> String {
    let commands: Vec<String> = changes.iter().map(|change| change.command(name)).collect();
    format!(
        "run `{}`, or set `client {{ tune_uplink = true }}`, which also survives reboots and DHCP renewals; then restart the \
         agent",
        commands.join(" && ")
    )
}
