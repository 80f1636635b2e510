//! A member of Consul's pool. Servers list them, and each agent describes itself as one.

use serde_json::{Value, json};

/// Member statuses as Serf numbers them.
const ALIVE: u8 = 1;
const FAILED: u8 = 4;

pub fn consul_member(name: &str, address: &str, port: u16, tags: &Value, is_alive: bool) -> Value {
    json!({
        "Name": name,
        "Addr": address,
        "Port": port,
        "Tags": tags,
        "Status": if is_alive { ALIVE } else { FAILED },
        // There is no such protocol here, but Java's client takes no member without these.
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    })
}
