//! Real traffic: servers for backends, and clients that detect every wrong reply.
//!
//! Functions use the network namespace of the calling thread, which `Host::run` selects. Replies contain the backend's
//! name and the request, so that clients can verify them.

mod client;
mod flow_client;
mod flow_stats;
mod http;
mod kept;
mod load;
mod long;
mod observation;
mod postgres;
mod realtime;
mod recorded;
mod server;
mod stream;
mod udp;
pub(crate) mod writers;

use std::thread;

use anyhow::Result;
pub use client::{Response, fetch, fetch_large, upload};
pub use flow_stats::FlowReport;
pub use kept::KeptConnection;
pub use load::{Load, LoadReport};
pub use long::{LongConnections, LongReport};
pub use observation::{CONNECTION_TIMEOUT, Failure, Flow, Observation, Pattern, RESPONSE_TIMEOUT};
pub use postgres::PostgresSession;
pub use recorded::Clients;
pub use server::Server;
pub use stream::{Stream, StreamReport, Streaming};
pub use udp::ask;

pub const HTTP_PORT: u16 = 80;
pub const ECHO_PORT: u16 = 7;
pub const POSTGRES_PORT: u16 = 5432;

/// Options of `cargo xtask serve`.
#[derive(Debug, clap::Args)]
pub struct ServeArgs {
    /// Name of the backend in replies
    #[arg(long)]
    name: String,
}

/// Runs a backend's server until it is killed.
pub(crate) fn serve(args: ServeArgs) -> Result<()> {
    let _server = Server::start(&args.name)?;
    loop {
        thread::park();
    }
}
