//! Opens a connection.
//!
//! | module | purpose |
//! |---|---|
//! | `connector` | how to reach one server, and the open connections to it |
//! | `handshake` | the steps from the socket to the login |
//! | `race` | starts more handshakes while the first one is slow |
//! | `pace` | when those handshakes start, for all of a store's connections to one server |
//! | `timing` | measures how long a handshake takes |
//! | `hello` | the login and `HELLO` |
//! | `auth_reply` | keeps the password out of the error of a refused login |
//! | `tcp` | DNS and TCP |
//! | `stage` | how far the handshake got, and how long it waited for credentials and DNS |

pub(crate) mod connector;
pub(crate) mod handshake;
mod race;
mod pace;
mod timing;
pub(crate) mod hello;
mod auth_reply;
pub(crate) mod tcp;
pub(crate) mod stage;
