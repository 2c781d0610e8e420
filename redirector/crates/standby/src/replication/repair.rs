//! Client and server of the repair protocol, by which a host fetches lost files and bad blocks from the other hosts.
//!
//! It needs no lease. So copies that are too damaged for a promotion can still repair each other.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quinn::{RecvStream, SendStream};
use redirector_base::clock::TimeExt as _;
use redirector_policy::lease::View;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Hello, Replica, transport};
use crate::files::Files;
use crate::network;
use crate::stream::frame;

/// Time between two attempts while the application may wait for the repair.
const URGENT_INTERVAL: Duration = Duration::from_millis(200);

/// Time between later attempts. A host with the data may return at any time.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Asks the other hosts for all that is damaged here, until cancelled.
pub(crate) async fn keep_repaired(replica: Arc<Replica>, me: NodeId, view: watch::Receiver<Option<View>>) {
    let Some(files) = &replica.files else { return };
    let mut tried_at = Time::ZERO;
    loop {
        sleep(URGENT_INTERVAL).await;
        let is_due = files.expects_repair() || tried_at.elapsed() >= RETRY_INTERVAL;
        if !is_due || files.status().damage_changed_at.is_none() {
            continue;
        }
        let Some(View { hosts, port, .. }) = view.borrow().clone() else { continue };
        let mut fetches = Vec::new();
        for (node, host) in hosts.into_iter().filter(|(node, _)| *node != me) {
            fetches.push(fetch(&replica, files, (node, SocketAddr::new(host.address, port))));
        }
        for error in join_all(fetches).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot ask a host for damaged files");
        }
        tried_at = Time::now();
    }
}

/// Requests each damaged part once from a host.
async fn fetch(replica: &Replica, files: &Arc<Files>, host: (NodeId, SocketAddr)) -> io::Result<()> {
    let endpoint = network::endpoint(&replica.credentials, 0)?;
    let connection = network::dial(&endpoint, &replica.credentials, host, transport()).await?;
    let (mut send, mut receive) = connection.open_bi().await?;
    frame::send(&mut send, &Hello::Repair).await?;

    let mut next = files.with_store(|store| store.next_repair(None)).await?;
    while let Some(request) = next {
        frame::send(&mut send, &request).await?;
        let response = frame::receive(&mut receive).await?;
        let repaired = files.with_store(move |store| {
            if let Some(response) = response {
                store.repair(&request, response);
            }
            store.next_repair(Some(&request))
        });
        next = repaired.await?;
    }
    Ok(())
}

/// Responds to the requests of another host until it closes the connection.
pub(super) async fn respond(
    (mut send, mut receive): (SendStream, RecvStream),
    replica: &Replica,
) -> io::Result<Infallible> {
    let files = replica.files.as_ref().ok_or_else(|| io::Error::other("this instance has no directory"))?;
    loop {
        let request = frame::receive(&mut receive).await?;
        let response = files.with_store(move |store| store.offer(&request)).await?;
        frame::send(&mut send, &response).await?;
    }
}
