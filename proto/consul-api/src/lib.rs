//! The JSON of Consul's API.
