//! The addresses of clients behind NAT. `corfu/link/reply_routes.py` fills and bounds this table.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::link::data_messages::{FILLED, STORED, WRITTEN};
use crate::link::frame::Head;

/// The address at which this server reaches each client that has requested a reply route.
#[derive(Debug, Default)]
pub struct ReplyRoutes(HashMap<[u8; 16], SocketAddr>);

impl ReplyRoutes {
    /// Sets the route of a client incarnation, or removes it.
    pub fn set(&mut self, client: [u8; 16], address: Option<SocketAddr>) {
        match address {
            Some(address) => self.0.insert(client, address),
            None => self.0.remove(&client),
        };
    }

    /// Returns the destination of a message that is addressed to `to` (rule `reply-by-route`).
    pub fn destination(&self, to: SocketAddr, head: &Head) -> SocketAddr {
        if self.0.is_empty() || !matches!(head.kind, WRITTEN | STORED | FILLED) {
            return to;
        }
        self.0.get(&head.request.client).copied().unwrap_or(to)
    }
}
