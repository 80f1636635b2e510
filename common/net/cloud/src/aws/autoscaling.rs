//! The lifecycle of this EC2 instance: notices of its termination, and the hooks of its Auto Scaling group.

use crate::aws::Metadata;
use crate::aws::client::Service;
use crate::http::{ApiRequest, query};
use crate::{AwsClient, CloudError};
use serde_json::Value;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Less than the shortest timeout that a hook can have, which is 30 s.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often the launch hook is tried while the group does not wait for it. It may not be waiting yet; more often, this
/// process was restarted and the hook was completed long ago.
const LAUNCH_TRIES: usize = 6;
const COMPLETE: (&str, &str) = ("CompleteLifecycleAction", "autoscaling:CompleteLifecycleAction");
const PROTECT: (&str, &str) = ("SetInstanceProtection", "autoscaling:SetInstanceProtection");
const HEARTBEAT: (&str, &str) = ("RecordLifecycleActionHeartbeat", "autoscaling:RecordLifecycleActionHeartbeat");

#[derive(Clone)]
pub struct Instance {
    client: AwsClient,
    group: String,
    launch_hook: Option<String>,
    termination_hook: Option<String>,
    spot_notices: bool,
}

/// Termination notices from the metadata service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notices {
    /// The Auto Scaling group terminates it.
    pub is_terminating: bool,
    /// When EC2 interrupts this spot instance.
    pub interruption: Option<SystemTime>,
}

impl Instance {
    /// Only the hooks and notices that the settings name are used; without any, no requests are sent.
    pub fn new(client: &AwsClient, settings: &config::Aws) -> Self {
        Self {
            client: client.clone(),
            group: settings.autoscaling_group.clone().unwrap_or_default(),
            launch_hook: settings.launch_hook.clone(),
            termination_hook: settings.termination_hook.clone(),
            spot_notices: settings.spot_notices == Some(true),
        }
    }

    /// Polls the metadata service. The value stays as it is while that fails.
    pub async fn watch(&self, notices: &watch::Sender<Option<Notices>>) -> Infallible {
        if self.termination_hook.is_none() && !self.spot_notices {
            notices.send_replace(Some(Notices::default()));
            std::future::pending::<!>().await;
        }
        let mut last_error = None;
        loop {
            let found = self.notices().await;
            match &found {
                Ok(found) => {
                    notices.send_if_modified(|known| {
                        let has_changed = *known != Some(*found);
                        *known = Some(*found);
                        has_changed
                    });
                }
                Err(error) if last_error.as_ref() == Some(error) => {}
                Err(error) => tracing::warn!(%error, "failed to read termination notices from the metadata service"),
            }
            last_error = found.err();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Resolves when the group terminates this instance.
    pub async fn terminating(&self) {
        let (sender, mut notices) = watch::channel(None);
        tokio::select! {
            never = self.watch(&sender) => match never {},
            _ = notices.wait_for(|notices| notices.is_some_and(|notices| notices.is_terminating)) => {}
        }
    }

    /// Reports to the group that this instance is in service.
    pub async fn complete_launch(&self) {
        let Some(hook) = &self.launch_hook else { return };
        let mut tries = 0;
        while let Err(error) = self.call(COMPLETE, hook).await {
            if error.mentions("No active Lifecycle Action") {
                tries += 1;
                if tries == LAUNCH_TRIES {
                    return tracing::info!(hook, "the Auto Scaling group does not wait for the launch hook");
                }
            } else {
                tracing::warn!(hook, %error, "failed to complete the launch hook; will retry");
            }
            sleep(RETRY_INTERVAL).await;
        }
        tracing::info!(hook, "completed the launch hook");
    }

    /// Whether scale-in and instance refresh have to leave this instance alone.
    pub async fn set_protection(&self, is_protected: bool) -> Result<(), CloudError> {
        let value = is_protected.to_string();
        self.request(PROTECT, "InstanceIds.member.1", vec![("ProtectedFromScaleIn", &value)]).await
    }

    /// Keeps the termination hook from timing out.
    pub async fn delay_termination(&self) -> Infallible {
        let Some(hook) = &self.termination_hook else { std::future::pending::<!>().await };
        loop {
            if let Err(error) = self.call(HEARTBEAT, hook).await {
                tracing::warn!(hook, %error, "failed to send a heartbeat for the termination hook");
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Lets the group terminate this instance. Retries until it does: it may still be busy with its load balancers.
    pub async fn complete_termination(&self) {
        let Some(hook) = &self.termination_hook else { return };
        while let Err(error) = self.call(COMPLETE, hook).await {
            tracing::warn!(hook, %error, "failed to complete the termination hook; will retry");
            sleep(RETRY_INTERVAL).await;
        }
        tracing::info!(hook, "completed the termination hook");
    }

    async fn notices(&self) -> Result<Notices, CloudError> {
        let metadata = Metadata::open(&self.client.variables).await?;
        let mut notices = Notices::default();
        if self.termination_hook.is_some() {
            let state = metadata.get("autoscaling/target-lifecycle-state").await?;
            notices.is_terminating = matches!(state.as_deref(), Some("Terminated" | "Warmed:Terminated"));
        }
        if self.spot_notices {
            notices.interruption = metadata.get("spot/instance-action").await?.map(|text| interruption(&text));
        }
        Ok(notices)
    }

    async fn call(&self, action: (&str, &'static str), hook: &str) -> Result<(), CloudError> {
        let mut fields = vec![("LifecycleHookName", hook)];
        fields.extend((action == COMPLETE).then_some(("LifecycleActionResult", "CONTINUE")));
        self.request(action, "InstanceId", fields).await
    }

    /// `id_field` is the one for the instance's ID.
    async fn request(
        &self,
        (action, permission): (&str, &'static str),
        id_field: &str,
        more: Vec<(&str, &str)>,
    ) -> Result<(), CloudError> {
        let id = Metadata::open(&self.client.variables).await?.get("instance-id").await?;
        let id = id.ok_or_else(|| CloudError::Config("the metadata service has no instance-id".to_owned()))?;
        let mut fields = BTreeMap::from([
            ("Action", action),
            ("AutoScalingGroupName", self.group.as_str()),
            (id_field, id.as_str()),
            ("Version", "2011-01-01"),
        ]);
        fields.extend(more);
        let credentials = self.client.credentials(permission).await?;
        let endpoint = Service::AUTO_SCALING.endpoint(&self.client.variables, &credentials.region);
        let request = ApiRequest::get(format!("{endpoint}/?{}", query(fields.into_iter())));
        Service::AUTO_SCALING
            .call(&credentials, request)
            .await
            .map(drop)
            .map_err(|error| error.with_permission_hint(permission))
    }
}

/// The time in a spot notice. A notice that cannot be read is still one, and counts as due.
fn interruption(notice: &str) -> SystemTime {
    let notice: Value = serde_json::from_str(notice).unwrap_or_default();
    let time = notice["time"].as_str().and_then(|time| humantime::parse_rfc3339(time).ok());
    time.unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spot_notice_without_a_time_is_due() {
        let time = interruption(r#"{"action": "terminate", "time": "2017-09-18T08:22:00Z"}"#);
        assert_eq!(time, SystemTime::UNIX_EPOCH + Duration::from_secs(1_505_722_920));
        assert_eq!(interruption("<html>"), SystemTime::UNIX_EPOCH);
    }
}
