//! A caller is told "busy" only on evidence that another caller holds or is receiving the key.

mod flood;
mod hot_key;
mod hung_store;
mod leftover_tokens;
mod random;
