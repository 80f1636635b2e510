//! Values that are set for the cluster, a namespace or a service. The most specific one applies.

use crate::namespace::{check_name, key, split};
use crate::validation::{ValidationError, invalid};
use std::collections::BTreeMap;
use std::fmt;

/// Names that programs register need not be DNS labels.
const SERVICE_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MeshScope {
    Cluster,
    Namespace(String),
    /// A [`key()`].
    Service(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scoped<T> {
    cluster: Option<T>,
    namespaces: BTreeMap<String, T>,
    services: BTreeMap<String, T>,
}

impl MeshScope {
    /// The scope whose value applies if this one has none.
    pub fn parent(&self) -> Option<Self> {
        match self {
            Self::Cluster => None,
            Self::Namespace(_) => Some(Self::Cluster),
            Self::Service(service) => Some(Self::Namespace(split(service).0.to_owned())),
        }
    }

    pub fn namespace(&self) -> Option<&str> {
        match self {
            Self::Cluster => None,
            Self::Namespace(name) => Some(name),
            Self::Service(service) => Some(split(service).0),
        }
    }

    pub fn check(&self) -> Result<(), ValidationError> {
        if let Some(namespace) = self.namespace() {
            check_name(namespace)?;
        }
        let Self::Service(service) = self else { return Ok(()) };
        let (namespace, name) = split(service);
        let is_unusable = |character: char| character.is_control() || character.is_whitespace() || character == '*';
        if name.is_empty() || name.len() > SERVICE_BYTES_MAX || name.contains(is_unusable) {
            return invalid(format!(
                "expected a service's name of 1 to {SERVICE_BYTES_MAX} bytes, without spaces or `*`"
            ));
        }
        if key(namespace, name) == *service { Ok(()) } else { invalid("must omit the namespace `default`") }
    }
}

impl fmt::Display for MeshScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Namespace(name) => write!(f, "namespace {name}"),
            Self::Service(service) => write!(f, "service {service}"),
        }
    }
}

impl<T: Copy> Scoped<T> {
    pub fn of_cluster(&self) -> Option<T> {
        self.cluster
    }

    pub fn of_namespace(&self, namespace: &str) -> Option<T> {
        self.namespaces.get(namespace).copied().or(self.cluster)
    }

    /// `service` is a [`key()`].
    pub fn of_service(&self, service: &str) -> Option<T> {
        self.services.get(service).copied().or_else(|| self.of_namespace(split(service).0))
    }

    /// The value that applies to the scope: its own, or an inherited one.
    pub fn of(&self, scope: &MeshScope) -> Option<T> {
        match scope {
            MeshScope::Cluster => self.cluster,
            MeshScope::Namespace(name) => self.of_namespace(name),
            MeshScope::Service(service) => self.of_service(service),
        }
    }

    /// Whether any scope has this value.
    pub fn contains(&self, value: T) -> bool
    where
        T: PartialEq,
    {
        self.cluster.iter().chain(self.namespaces.values()).chain(self.services.values()).any(|set| *set == value)
    }

    /// `None` removes the scope's own value.
    pub fn set(&mut self, scope: MeshScope, value: Option<T>) {
        let (values, name) = match scope {
            MeshScope::Cluster => return self.cluster = value,
            MeshScope::Namespace(name) => (&mut self.namespaces, name),
            MeshScope::Service(service) => (&mut self.services, service),
        };
        match value {
            Some(value) => values.insert(name, value),
            None => values.remove(&name),
        };
    }

    /// The scopes that have a value of their own, each after its parent.
    pub fn iter(&self) -> impl Iterator<Item = (MeshScope, T)> {
        let namespaces = self.namespaces.iter().map(|(name, value)| (MeshScope::Namespace(name.clone()), *value));
        let services = self.services.iter().map(|(service, value)| (MeshScope::Service(service.clone()), *value));
        self.cluster.map(|value| (MeshScope::Cluster, value)).into_iter().chain(namespaces).chain(services)
    }

    pub fn values(&self) -> impl Iterator<Item = T> {
        self.cluster.iter().chain(self.namespaces.values()).chain(self.services.values()).copied()
    }

    pub fn is_empty(&self) -> bool {
        self.values().next().is_none()
    }
}

impl<T> Default for Scoped<T> {
    fn default() -> Self {
        Self { cluster: None, namespaces: BTreeMap::new(), services: BTreeMap::new() }
    }
}

/// Of several values for one scope, the last one counts.
impl<T: Copy> FromIterator<(MeshScope, T)> for Scoped<T> {
    fn from_iter<I: IntoIterator<Item = (MeshScope, T)>>(values: I) -> Self {
        let mut scoped = Self::default();
        for (scope, value) in values {
            scoped.set(scope, Some(value));
        }
        scoped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(key: &str) -> MeshScope {
        MeshScope::Service(key.to_owned())
    }

    #[test]
    fn the_most_specific_value_applies() {
        let blue = MeshScope::Namespace("blue".to_owned());
        let mut values = Scoped::from_iter([(MeshScope::Cluster, 1), (blue.clone(), 2), (service("db@blue"), 3)]);
        assert_eq!(["db", "web@blue", "db@blue"].map(|key| values.of_service(key)), [Some(1), Some(2), Some(3)]);
        values.set(blue, None);
        assert_eq!(["web@blue", "db@blue"].map(|key| values.of_service(key)), [Some(1), Some(3)]);
    }

    #[test]
    fn a_scope_that_no_service_can_be_in_is_invalid() {
        for key in ["db", "db@blue", "Legacy_API.v2"] {
            assert_eq!(service(key).check(), Ok(()), "{key}");
        }
        for key in ["", "*", "a b", "db@default", "db@", "db\n", &"x".repeat(257)] {
            assert!(service(key).check().is_err(), "{key:?}");
        }
    }
}
