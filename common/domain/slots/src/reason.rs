//! Why requests pass the ingress.

/// The text completes "through the ingress, because …".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyReason {
    #[error("a route to its instances has `auth`, `allow`, `deny` or an invalid option, or they have `mesh.allow`")]
    Guard,
    #[error("the option `{0}` needs a proxy")]
    Option(String),
    #[error("several services share the route")]
    Shared,
    #[error("no instance has served the route yet")]
    Starting,
    #[error("a load balancer's rule cannot express its host or path")]
    Inexpressible,
    #[error("a load balancer's rule cannot express a more specific route")]
    InexpressibleException,
    #[error("it would take too many of the load balancer's rules")]
    TooManyRules,
    #[error("the service scales to zero")]
    ScalesToZero,
    #[error("no instance serves")]
    NoInstance,
    #[error("a canary has to get its share")]
    Canary,
    #[error("the instances have different weights or tags")]
    UnequalInstances,
    #[error("an instance is on a node without the slot, has a sidecar proxy, or lacks IPv4")]
    UnreachableInstance,
    #[error("the instances are spread unevenly, and the load balancer gives each node the same share")]
    UnevenSpread,
    #[error(
        "an instance has not yet kept an idle connection for longer than the load balancer does; if that lasts, raise \
         its keep-alive timeout"
    )]
    KeepAlive,
    #[error("the load balancer's rules are being changed")]
    RulesChanging,
    #[error("a rule that meshctl has not written leads to the slot's port; remove it")]
    ForeignRule,
    #[error("the service has no slot: busier services have them, or following the tags is switched off")]
    NoSlot,
}
