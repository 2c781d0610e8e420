//! A call server whose calls survive the death of its host. It answers INVITE and BYE of SIP over UDP.
//!
//! ```sh
//! redirector supervise --group calls --hot --checkpoints -- call-server 192.0.2.10:5060
//! ```
//!
//! Each call is a *section*: a named value in the checkpoint that the supervisor replicates. The active server commits
//! it before it responds, so the standby knows every call that a phone knows. With `--no-checkpoints`, it commits
//! nothing: that shows what a failover costs without checkpoints.

mod sip;

use std::collections::BTreeMap;
use std::error::Error;
use std::net::UdpSocket;
use std::{env, process, thread};

use parking_lot::Mutex;
use redirector_client::{Change, Client, Event, Mode};
use sip::Request;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Ended calls that are remembered. A phone repeats its BYE if the response is lost, also to the next server.
const ENDED_MAX: usize = 1000;

const TALKING: &[u8] = b"talking";
const ENDED: &[u8] = b"ended";

#[derive(Default)]
struct Server {
    /// The fencing token, while this instance is active.
    token: Option<u64>,
    /// The state of each call, by its Call-ID.
    calls: BTreeMap<String, Vec<u8>>,
}

fn main() -> Result<()> {
    let (address, has_checkpoints) = match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [address] => (address.clone(), true),
        [address, flag] if flag == "--no-checkpoints" => (address.clone(), false),
        _ => return Err("usage: call-server ADDRESS:PORT [--no-checkpoints]".into()),
    };
    let socket = UdpSocket::bind(address)?;
    let server = Mutex::default();

    thread::scope(|scope| {
        scope.spawn(|| exit(follow_supervisor(&server)));
        exit(serve(&socket, &server, has_checkpoints))
    })
}

/// Ends both threads. The supervisor then restarts the server.
fn exit(result: Result<()>) -> ! {
    result.unwrap_or_else(|error| eprintln!("call-server: {error}"));
    process::exit(1)
}

/// Keeps the calls up to date while this instance stands by, and changes its role.
fn follow_supervisor(server: &Mutex<Server>) -> Result<()> {
    let mut client = Client::from_environment()?;
    for event in client.watch()? {
        let event = event?;
        let mut server = server.lock();
        match event {
            Event::Promote { token } => {
                println!("active with token {token} and {} calls", server.calls.len());
                server.token = Some(token);
                client.confirm(&event)?;
            }
            Event::Demote => {
                server.token = None;
                client.confirm(&event)?;
            }
            // These are its own commits.
            _ if server.token.is_some() => {}
            Event::State { sections } => {
                server.calls.clear();
                server.apply(sections);
            }
            Event::Changes { changes } => server.apply(changes),
        }
    }
    Ok(())
}

fn serve(socket: &UdpSocket, server: &Mutex<Server>, has_checkpoints: bool) -> Result<()> {
    let mut client = Client::from_environment()?;
    let mut datagram = [0; 4096];
    loop {
        let (length, phone) = socket.recv_from(&mut datagram)?;
        let Some(request) = Request::parse(&datagram[..length]) else { continue };
        let mut server = server.lock();
        let (Some(token), Some((status, changes))) = (server.token, server.decide(&request)) else { continue };
        if has_checkpoints
            && !changes.is_empty()
            && let Err(error) = client.commit(&changes, Mode::Sync)
        {
            // The phone repeats its request.
            eprintln!("call-server: {error}");
            continue;
        }
        if let Some(Change { name, data: Some(state), .. }) = changes.last() {
            println!("call {name} is {}", String::from_utf8_lossy(state));
        }
        server.apply(changes);
        if let Err(error) = socket.send_to(request.response(status, token).as_bytes(), phone) {
            eprintln!("call-server: cannot answer {phone}: {error}");
        }
    }
}

impl Server {
    /// Returns the status of the response, and the changes that come before it. `None`: the request gets no response.
    fn decide(&self, request: &Request<'_>) -> Option<(&'static str, Vec<Change>)> {
        Some(match (request.method, self.calls.contains_key(request.call_id)) {
            ("INVITE", false) => ("200 OK", vec![Change::put(request.call_id, TALKING)]),
            ("INVITE", true) | ("OPTIONS", _) => ("200 OK", Vec::new()),
            ("BYE", true) => {
                let ended = self.calls.iter().filter(|(id, state)| *state == ENDED && *id != request.call_id);
                let forgotten = ended.skip(ENDED_MAX).map(|(id, _)| Change::delete(id));
                ("200 OK", forgotten.chain([Change::put(request.call_id, ENDED)]).collect())
            }
            ("BYE", false) => ("481 Call Does Not Exist", Vec::new()),
            ("ACK", _) => return None,
            _ => ("501 Not Implemented", Vec::new()),
        })
    }

    fn apply(&mut self, changes: Vec<Change>) {
        for Change { name, data, .. } in changes {
            match data {
                Some(state) => self.calls.insert(name, state),
                None => self.calls.remove(&name),
            };
        }
    }
}
