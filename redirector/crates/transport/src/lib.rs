//! Authenticated connections between the members of a cluster. This crate does not read the messages that it carries.
//!
//! | module | responsibility |
//! |---|---|
//! | [`pki`] | the cluster's CA, certificates and join tokens |
//! | [`join`] | the exchange in which a new member trades a join token for a certificate |
//! | [`quic`] | messages and requests between members that have certificates |
#![deny(unsafe_code)]

mod crypto;
pub mod join;
pub mod pki;
pub mod quic;
