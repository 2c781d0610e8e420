//! Errors of the transport.

use std::io;

use redirector_types::node::{NodeId, name};

use super::FrameError;

/// The transport cannot start, or cannot use an identity.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "the certificate is for {}, this is {own}: run `redirector pki issue --node {own}`",
        name(*.certificate),
        own = name(*.own)
    )]
    NotMine { certificate: NodeId, own: NodeId },
    #[error("the certificate is for cluster {certificate}, but this is cluster {own}")]
    Cluster { certificate: u32, own: u32 },
    #[error("TLS rejects the certificate or its key: {0}")]
    Tls(String),
    #[error("cannot listen on UDP port {port}")]
    Socket { port: u16, source: io::Error },
    #[error("cannot start the transport thread")]
    Thread(#[source] io::Error),
}

/// Why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("{} is not a member", name(*.0))]
    Unknown(NodeId),
    #[error("{} is not connected", name(*.0))]
    Away(NodeId),
    #[error("too many requests to {} are waiting for a response", name(*.0))]
    Busy(NodeId),
    #[error("{} did not respond in time", name(*.0))]
    TimedOut(NodeId),
    #[error("lost the connection to {} before the response", name(*.0))]
    Lost(NodeId),
    #[error("{} declined to respond", name(*.0))]
    Declined(NodeId),
    #[error("the request is too long: {0}")]
    Oversized(FrameError),
    #[error("{} responded with a bad frame: {error}", name(*peer))]
    Damaged { peer: NodeId, error: FrameError },
}
