//! Conversion of nodes that have left.

use crate::convert::message;
use crate::pb;
use cluster_state::LeftNode;

message! { LeftNode = pb::LeftNode { name, address, datacenter, consul_id, left_at } }
