//! Applies the driver's limits for native XDP to the uplink (`client.tune_uplink`), and again whenever another program
//! has changed its settings: DHCP clients set the MTU at every renewal.

use super::limits::{self, Adjustment, Limits, Support};
use crate::problem::Problem;
use bpf_loader::InterfaceError;
use bpf_loader::netdev::nic::{self, NativeXdpTrial, Nic, XdpMode};
use usertext::one_line;

#[derive(Debug, thiserror::Error)]
enum TuneError {
    #[error("tune_uplink failed: {}; run `{command}` and restart the agent", one_line(.cause))]
    Adjust { command: String, cause: InterfaceError },
    #[error("tune_uplink failed: {}; see `meshctl doctor`", one_line(.0))]
    Probe(InterfaceError),
}

#[derive(Debug, Default)]
pub struct Tuner {
    /// The card as the last attempt left it. A change that has failed is not repeated until the card differs, because
    /// each attempt may take the link down.
    last_attempt: Option<Nic>,
    failure: Problem,
}

impl Tuner {
    pub fn tune(&mut self, interface: &str) {
        self.tune_with(interface, limits::support);
    }

    /// As [`Self::tune`], with another table of drivers.
    pub fn tune_with(&mut self, interface: &str, table: impl Fn(&Nic) -> Support) {
        let card = match nic::read(interface) {
            Ok(card) if self.last_attempt.as_ref() == Some(&card) => return,
            Ok(card) => card,
            Err(error) => {
                self.last_attempt = None;
                return self.failure.record(Err(error), "tune_uplink failed to read the uplink's settings");
            }
        };
        let driver = &card.driver;
        self.failure.set(match table(&card) {
            Support::Limited(limits) => apply(interface, &card, &limits).err().map(|error| error.to_string()),
            Support::Impossible(reason) => {
                Some(format!("tune_uplink has no effect: the {driver} driver cannot run native XDP here, as {reason}"))
            }
            Support::Unknown => {
                tracing::info!(
                    interface,
                    driver,
                    "tune_uplink does not know this driver; leaving its settings unchanged"
                );
                None
            }
        });
        self.last_attempt = nic::read(interface).ok();
    }

    pub fn notice(&self) -> Option<String> {
        self.failure.notice()
    }
}

/// Stops at the first failure, because the driver needs all of the changes.
fn apply(interface: &str, card: &Nic, limits: &Limits) -> Result<(), TuneError> {
    let adjust = |adjustment: Adjustment| {
        let command = adjustment.command(interface);
        let reason = adjustment.reason(card);
        set(interface, adjustment).map_err(|cause| TuneError::Adjust { command: command.clone(), cause })?;
        tracing::info!(reason, "tuned the uplink for native XDP, as `{command}` does");
        Ok(())
    };
    limits.required(card).into_iter().try_for_each(adjust)?;
    let Some(adjustment) = limits.if_refused(card) else { return Ok(()) };
    match nic::try_native_xdp(interface) {
        Ok(NativeXdpTrial::Accepted | NativeXdpTrial::Occupied(XdpMode::Native)) => Ok(()),
        Ok(NativeXdpTrial::Refused(_) | NativeXdpTrial::Occupied(XdpMode::Generic)) => adjust(adjustment),
        Err(error) => Err(TuneError::Probe(error)),
    }
}

fn set(interface: &str, adjustment: Adjustment) -> Result<(), InterfaceError> {
    match adjustment {
        Adjustment::Mtu(mtu) => nic::set_mtu(interface, mtu),
        Adjustment::Queues(queues) => nic::set_queues(interface, queues),
        Adjustment::FeatureOff(feature) => bpf_loader::set_feature(interface, feature, false),
    }
}
