//! ARP probes (RFC 5227) and neighbour solicitations for a path's next hop.
//!
//! Closing a packet socket blocks for 10 ms or more, and all probes share one thread. So each interface has one task,
//! which keeps its sockets open, sends the requests of all probes, and hands them their replies.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{BorrowedFd, OwnedFd};

use parking_lot::Mutex;
use redirector_base::net::arp_nd::packet::Mac;
use redirector_base::net::arp_nd::socket::Segment;
use redirector_base::net::socket::register;
use redirector_config::ProbeKind;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_tables::desired::checks::Target;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};

use super::connect::Deadline;

/// Receive buffer for a thousand replies. The kernel charges a page per frame after XDP, so the default holds fifty.
const BUFFER_BYTES: usize = 4 << 20;

type Reply = oneshot::Sender<io::Result<()>>;

/// A probe for the task of its interface.
struct Request {
    next_hop: IpAddr,
    reply: Reply,
}

/// The queue of each interface's task, by the interface's name and MAC address. A task starts with its first probe, and
/// ends when its queue is dropped.
type Queues = HashMap<(String, Mac), Option<mpsc::UnboundedSender<Request>>>;

/// Sends the ARP and ND probes of all interfaces.
#[derive(Default)]
pub(super) struct NeighbourProber {
    queues: Mutex<Queues>,
}

impl NeighbourProber {
    /// Asks for the next hop's MAC address and waits for the reply.
    pub(super) async fn send_probe(&self, target: &Target, deadline: Deadline) -> Result<(), CheckFailure> {
        if target.follows_routes {
            return Err(CheckFailure::unhealthy(
                "ARP and ND probes need an interface in the path's VLAN: add one, or configure another kind of probe",
            ));
        }
        let step = format!("the reply of {}", target.next_hop);
        match deadline.within(&step, self.send(target)).await.map_err(CheckFailure::timed_out)? {
            Ok(result) => result.map_err(|error| CheckFailure::unhealthy(format!("on {}: {error}", target.interface))),
            Err(_) => Err(CheckFailure::unhealthy(format!("on {}: the socket was closed", target.interface))),
        }
    }

    /// Allows probes on the interfaces of these targets, and closes the sockets of all others.
    pub(super) fn configure<'a>(&self, targets: impl Iterator<Item = &'a Target>) {
        let interfaces: HashSet<_> = targets
            .filter(|target| target.checks_host || target.probe.request == ProbeKind::Neighbour)
            .map(|target| (target.interface.clone(), target.mac))
            .collect();
        let mut queues = self.queues.lock();
        queues.retain(|interface, _| interfaces.contains(interface));
        for interface in interfaces {
            queues.entry(interface).or_default();
        }
    }

    fn send(&self, target: &Target) -> oneshot::Receiver<io::Result<()>> {
        let (reply, result) = oneshot::channel();
        let mut queues = self.queues.lock();
        // An aborted probe runs until its next `await`, so its interface may be gone from the configuration. Do not
        // start a task for it: nothing would close its sockets.
        let Some(queue) = queues.get_mut(&(target.interface.clone(), target.mac)) else { return result };
        let queue = queue.get_or_insert_with(|| {
            let (queue, requests) = mpsc::unbounded_channel();
            tokio::spawn(serve_interface(target.interface.clone(), target.mac, requests));
            queue
        });
        // If the task has ended, the receiver reports it.
        let _ = queue.send(Request { next_hop: target.next_hop, reply });
        result
    }
}

/// Serves the probes of an interface. Opens its sockets again if the interface was removed, since it may return.
async fn serve_interface(name: String, mac: Mac, mut requests: mpsc::UnboundedReceiver<Request>) {
    while let Some(request) = requests.recv().await {
        match Sockets::open(&name, mac) {
            Ok(mut sockets) => {
                sockets.serve(request, &mut requests).await;
                tokio::task::spawn_blocking(move || drop(sockets));
            }
            Err(error) => _ = request.reply.send(Err(error)),
        }
    }
}

/// The sockets of an interface: one for ARP, one for ND.
struct Sockets {
    segment: Segment,
    readable: [AsyncFd<OwnedFd>; 2],
    /// The probes that wait for a reply, by next hop.
    waiting: HashMap<IpAddr, Vec<Reply>>,
}

impl Sockets {
    fn open(name: &str, mac: Mac) -> io::Result<Self> {
        let segment = Segment::open(name, mac)?;
        let watch = |socket: BorrowedFd<'_>| {
            // Without the privilege, keep the default size.
            let _ = set_socket_recv_buffer_size_force(socket, BUFFER_BYTES);
            register(socket.try_clone_to_owned()?)
        };
        let [arp, nd] = segment.descriptors().map(watch);
        Ok(Self { readable: [arp?, nd?], segment, waiting: HashMap::new() })
    }

    /// Sends requests and delivers replies, until the queue is dropped or the interface is gone.
    async fn serve(&mut self, first: Request, requests: &mut mpsc::UnboundedReceiver<Request>) {
        let mut next = Some(first);
        loop {
            // This comes first, so that an old frame does not count as the response to a new request.
            self.deliver_replies();
            if let Some(Request { next_hop, reply }) = next.take() {
                match self.segment.probe(next_hop) {
                    Ok(()) => self.wait_for(next_hop, reply),
                    Err(error) => {
                        let is_gone = error.raw_os_error() == Some(libc::ENXIO);
                        let _ = reply.send(Err(error));
                        if is_gone {
                            return;
                        }
                    }
                }
            }
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => next = Some(request),
                    None => return,
                },
                Ok(mut ready) = self.readable[0].readable() => ready.clear_ready(),
                Ok(mut ready) = self.readable[1].readable() => ready.clear_ready(),
            }
        }
    }

    fn wait_for(&mut self, next_hop: IpAddr, reply: Reply) {
        let waiting = self.waiting.entry(next_hop).or_default();
        // Earlier probes of an unreachable next hop have timed out.
        waiting.retain(|earlier| !earlier.is_closed());
        waiting.push(reply);
    }

    fn deliver_replies(&mut self) {
        for claim in self.segment.claims() {
            for reply in self.waiting.remove(&claim.address).unwrap_or_default() {
                let _ = reply.send(Ok(()));
            }
        }
    }
}
