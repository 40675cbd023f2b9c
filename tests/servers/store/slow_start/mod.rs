//! The first connection of a store is slow, so the store times one more handshake.

mod extra_handshake;
mod outage_or_distance;
