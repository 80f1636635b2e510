//! Applies the driver's limits for native XDP to the uplink (`client.tune_uplink`), and again whenever somebody has changed
//! its settings: DHCP clients set the MTU at every renewal.

use super::limits::{self, Adjustment, Limits, Support};
use crate::net::problem::Problem;
use bpf_loader::netdev::nic::{self, NativeXdpTrial, Nic, XdpMode};
use bpf_loader::{InterfaceError, one_line};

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
                return self.failure.record(Err(error), "tune_uplink has no effect");
            }
        };
        let driver = &card.driver;
        self.failure.set(match table(&card) {
            Support::Limited(limits) => apply(interface, &card, &limits).err(),
            Support::Impossible(reason) => {
                Some(format!("tune_uplink has no effect: the {driver} driver cannot run native XDP here, as {reason}"))
            }
            Support::Unknown => {
                tracing::info!(interface, driver, "tune_uplink knows no limits of this driver, and changes nothing");
                None
            }
        });
        self.last_attempt = nic::read(interface).ok();
    }

    pub fn notice(&self) -> Option<String> {
        self.failure.notice()
    }
}

/// Stops at the first failure, because the driver needs all of the changes. Returns a message for the operator then.
fn apply(interface: &str, card: &Nic, limits: &Limits) -> Result<(), String> {
    let adjust = |adjustment: Adjustment| {
        let (command, reason) = (adjustment.command(interface), adjustment.reason(card));
        set(interface, adjustment).map_err(|error| {
            format!("tune_uplink failed: {}; run `{command}` and restart the agent", one_line(&error))
        })?;
        tracing::info!(reason, "tuned the uplink for native XDP, as `{command}` does");
        Ok(())
    };
    limits.required(card).into_iter().try_for_each(adjust)?;
    let Some(adjustment) = limits.if_refused(card) else { return Ok(()) };
    match nic::try_native_xdp(interface) {
        Ok(NativeXdpTrial::Accepted | NativeXdpTrial::Occupied(XdpMode::Native)) => Ok(()),
        // An earlier agent has fallen back to generic mode.
        Ok(NativeXdpTrial::Refused(_) | NativeXdpTrial::Occupied(XdpMode::Generic)) => adjust(adjustment),
        Err(error) => Err(format!("tune_uplink failed: {}; see `meshctl doctor`", one_line(&error))),
    }
}

fn set(interface: &str, adjustment: Adjustment) -> Result<(), InterfaceError> {
    match adjustment {
        Adjustment::Mtu(mtu) => nic::set_mtu(interface, mtu),
        Adjustment::Queues(queues) => nic::set_queues(interface, queues),
        Adjustment::FeatureOff(feature) => bpf_loader::set_feature(interface, feature, false),
    }
}
