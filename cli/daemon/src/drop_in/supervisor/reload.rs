//! Reloads the configuration, at SIGHUP and at `/v1/agent/reload`. An invalid one is logged and changes nothing.

use super::{Reply, Supervisor};
use crate::drop_in::setup::Setup;
use crate::drop_in::sharing::link::Message;
use crate::drop_in::sharing::offer::Offer;
use crate::drop_in::sharing::record::Record;
use crate::logging::DEFAULT_LEVEL;
use anyhow::{Context, Result, anyhow, ensure};
use cli_base::program::Program;

impl Supervisor<'_> {
    pub(super) async fn on_reload(&mut self, reply: Option<Reply>) {
        // The route is Consul's, so it is about Consul's files, even where Nomad's process serves it.
        if reply.is_some() && self.source.program == Program::Nomad && self.tell_other(&Message::Reload).await {
            self.pending_reloads.extend(reply);
            return;
        }
        let result = logged(self.reload_own());
        if let Some(reply) = reply {
            // The requester may be gone.
            let _ = reply.send(result.as_ref().map(drop).map_err(String::clone));
        }
        self.tell_other(&Message::Reloaded(result)).await;
    }

    fn reload_own(&mut self) -> Result<Offer> {
        let own = self.source.load()?;
        own.log_warnings();
        self.apply(self.setup.with(own, self.setup.other.clone())?)?;
        (self.set_level)(self.setup.own.settings.log_level.as_deref().unwrap_or(DEFAULT_LEVEL));
        self.setup.offer()
    }

    pub(super) fn on_other_reloaded(&mut self, offer: Result<Offer, String>) {
        let result = offer.and_then(|offer| logged(self.reload_other(offer)));
        for reply in self.pending_reloads.drain(..) {
            let _ = reply.send(result.clone());
        }
    }

    fn reload_other(&mut self, offer: Offer) -> Result<()> {
        let other = self.setup.other.clone().ok_or_else(|| anyhow!("the other agent is unknown"))?;
        let other = Record { offer, ..other };
        self.apply(self.setup.with(self.setup.own.clone(), Some(other.clone()))?)?;
        other.save(&self.setup.directories()?.root)
    }

    fn apply(&mut self, setup: Setup) -> Result<()> {
        ensure!(setup.roles == self.setup.roles, "enabling or disabling the server or the client requires a restart");
        ensure!(setup.directories()? == self.setup.directories()?, "another data directory requires a restart");
        self.check(&setup)?;
        if let Some(agent) = &self.agent {
            agent.reload(self.agent_config(&setup)?)?;
        }
        self.setup = setup;
        Ok(())
    }
}

fn logged<T>(result: Result<T>) -> Result<T, String> {
    let result = result.context("failed to reload the configuration").map_err(|error| format!("{error:#}"));
    result.inspect_err(|error| tracing::error!("{error}"))
}
