//! Resolves a name by `/etc/hosts`, then DNS, then the C library. SRV names and pools with a `resolver` use DNS only.
//!
//! Consul cuts its UDP answers without setting the TC bit. So a name that UDP has found is asked for again by TCP. UDP
//! comes first because some name servers serve no TCP, and the search must not wait for each of their timeouts.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select, try_join_all};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ProtocolConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use redirector_config::DnsRecord;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

use super::host;

/// Most hosts of one name. Each becomes a backend that all nodes check.
const HOSTS_MAX: usize = 256;

/// Most SRV targets whose addresses are asked for at once. The resolver rejects more than 32 open requests.
const TARGETS_AT_ONCE: usize = 8;

/// Time limit for all queries of one name. The default timeouts of `resolv.conf` allow a second attempt within it.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Time limit for repeating the queries of a name by TCP. A firewall may drop the connection.
const TCP_TIMEOUT: Duration = Duration::from_secs(3);

/// How much longer than the A query the AAAA query may take. Some name servers and firewalls drop it.
const AAAA_GRACE: Duration = Duration::from_secs(1);

/// TTL of the addresses that are not from DNS, in seconds.
const LOCAL_TTL: u32 = 5;

/// Hosts, each with its TTL in seconds.
type Hosts = Vec<(DnsRecord, u32)>;

/// The hosts of a name.
#[derive(Debug)]
pub(super) struct DnsAnswer {
    /// Sorted, and not empty.
    pub(super) records: Vec<DnsRecord>,
    /// The shortest TTL of its records.
    pub(super) ttl: Duration,
    pub(super) source: Source,
}

/// Where the hosts of an answer are from. That says whether they are all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// This host, without DNS.
    Local,
    /// An answer by UDP, since TCP has failed.
    Udp,
    /// An answer by TCP.
    Tcp {
        /// Whether the answer by UDP had fewer hosts.
        is_cut_by_udp: bool,
    },
}

/// The hosts that one source has for a name.
struct Found {
    hosts: Hosts,
    source: Source,
}

/// Why a name has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("cannot use /etc/resolv.conf: {0}")]
    Settings(NetError),
    #[error(transparent)]
    Query(#[from] NetError),
    #[error("no name server has answered within {TIMEOUT:?}")]
    Timeout,
    #[error("one of its A and AAAA queries has failed: {0}")]
    Incomplete(NetError),
    #[error("its name server does not answer by TCP, and leaves hosts out of its answers by UDP")]
    Cut,
    #[error("it has no address")]
    Empty,
    #[error("it has more than {HOSTS_MAX} hosts")]
    TooLarge,
    #[error(transparent)]
    Thread(#[from] JoinError),
}

/// Returns whether a name has SRV records. Such a name starts with its service (RFC 2782).
pub(crate) fn is_srv(name: &str) -> bool {
    name.starts_with('_')
}

/// Looks up a name whose backends have the addresses `in_use`. A failed query for their IP version fails the lookup, since
/// a part of the answer would remove backends that still exist.
pub(super) async fn look_up(
    name: &str,
    server: Option<SocketAddr>,
    in_use: &[IpAddr],
) -> Result<DnsAnswer, LookupError> {
    let Found { hosts, source } =
        timeout(TIMEOUT, find_hosts(name, server, in_use)).await.map_err(|_| LookupError::Timeout)??;
    if hosts.len() > HOSTS_MAX {
        return Err(LookupError::TooLarge);
    }
    let ttl = hosts.iter().map(|(_, ttl)| *ttl).min().ok_or(LookupError::Empty)?;
    let mut records: Vec<DnsRecord> = hosts.into_iter().map(|(record, _)| record).collect();
    records.sort();
    Ok(DnsAnswer { records, ttl: Duration::from_secs(ttl.into()), source })
}

async fn find_hosts(name: &str, server: Option<SocketAddr>, in_use: &[IpAddr]) -> Result<Found, LookupError> {
    if server.is_some() || is_srv(name) {
        return search(name, server, in_use).await;
    }
    if let Ok(listed) = ask_host(name, host::from_hosts_file).await {
        return Ok(listed);
    }
    match search(name, None, in_use).await {
        Err(error @ (LookupError::Empty | LookupError::Settings(_))) => {
            ask_host(name, host::from_c_library).await.or(Err(error))
        }
        result => result,
    }
}

/// Asks a source on this host. Another thread does it, since the disk must not delay the agent's loop.
async fn ask_host(name: &str, source: fn(&str) -> Vec<IpAddr>) -> Result<Found, LookupError> {
    let name = name.to_owned();
    let addresses = spawn_blocking(move || source(&name)).await?;
    if addresses.is_empty() {
        return Err(LookupError::Empty);
    }
    let hosts = addresses.into_iter().map(|address| (DnsRecord { address, port: None, weight: 1 }, LOCAL_TTL));
    Ok(Found { hosts: hosts.collect(), source: Source::Local })
}

/// Returns the hosts from the first search domain that has any. The resolver's own search could take the A and the AAAA
/// records from different domains.
async fn search(name: &str, server: Option<SocketAddr>, in_use: &[IpAddr]) -> Result<Found, LookupError> {
    // A new resolver has no cache, and follows changes of its file.
    let (config, mut options) = spawn_blocking(move || settings(server)).await?.map_err(LookupError::Settings)?;
    let candidates = candidates(Name::from_ascii(name).map_err(NetError::from)?, &config, options.ndots);
    options.use_hosts_file = ResolveHosts::Never;
    let by_tcp = resolver_with(only_tcp(config.clone()), options.clone())?;
    let by_udp = resolver_with(config, options)?;
    let ask = if is_srv(name) { Ask::Targets } else { Ask::Addresses };

    let mut failure = LookupError::Empty;
    let mut has_earlier_failure = false;
    for candidate in &candidates {
        match ask.hosts(&by_udp, candidate, in_use).await {
            Ok(hosts) if hosts.is_empty() => {}
            // If an earlier search domain failed, the same name in a later domain must not replace the backends.
            Ok(hosts) if has_earlier_failure && hosts.iter().all(|(host, _)| !in_use.contains(&host.address)) => break,
            Ok(hosts) => return complete(hosts, ask.hosts(&by_tcp, candidate, in_use)).await,
            Err(LookupError::Query(error)) => {
                // A name server may refuse the domains that are not its own.
                let is_refused = matches!(error, NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused)));
                has_earlier_failure |= !is_refused && !in_use.is_empty();
                if !is_refused || candidate == &candidates[0] {
                    failure = error.into();
                }
            }
            Err(error) => return Err(error),
        }
    }
    Err(failure)
}

/// Replaces the hosts of an answer by UDP with those by TCP, if the name server gives any.
async fn complete(
    by_udp: Hosts,
    by_tcp: impl Future<Output = Result<Hosts, LookupError>>,
) -> Result<Found, LookupError> {
    match timeout(TCP_TIMEOUT, by_tcp).await {
        Ok(Ok(hosts)) if !hosts.is_empty() => {
            let source = Source::Tcp { is_cut_by_udp: by_udp.len() < hosts.len() };
            Ok(Found { hosts, source })
        }
        Ok(Err(LookupError::TooLarge)) => Err(LookupError::TooLarge),
        _ => Ok(Found { hosts: by_udp, source: Source::Udp }),
    }
}

/// The records that lead to the hosts of a name.
#[derive(Clone, Copy)]
enum Ask {
    Addresses,
    Targets,
}

impl Ask {
    async fn hosts(self, resolver: &TokioResolver, name: &Name, in_use: &[IpAddr]) -> Result<Hosts, LookupError> {
        match self {
            Self::Addresses => addresses(resolver, name, None, in_use).await,
            Self::Targets => targets(resolver, name, in_use).await,
        }
    }
}

fn resolver_with(config: ResolverConfig, options: ResolverOpts) -> Result<TokioResolver, NetError> {
    TokioResolver::builder_with_config(config, Default::default()).with_options(options).build()
}

fn only_tcp(mut config: ResolverConfig) -> ResolverConfig {
    for server in &mut config.name_servers {
        server.connections.retain(|connection| matches!(connection.protocol, ProtocolConfig::Tcp));
    }
    config
}

fn settings(server: Option<SocketAddr>) -> Result<(ResolverConfig, ResolverOpts), NetError> {
    let Some(server) = server else { return read_system_conf() };
    let mut name_server = NameServerConfig::udp_and_tcp(server.ip());
    name_server.connections.iter_mut().for_each(|connection| connection.port = server.port());
    Ok((ResolverConfig::from_parts(None, Vec::new(), vec![name_server]), ResolverOpts::default()))
}

/// Returns the complete names to try, in the order of resolv.conf(5).
fn candidates(mut name: Name, config: &ResolverConfig, ndots: usize) -> Vec<Name> {
    if name.is_fqdn() {
        return vec![name];
    }
    let domains = config.search().iter().chain(config.domain().filter(|_| config.search().is_empty()));
    let mut candidates: Vec<Name> = domains.filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
    let position = if usize::from(name.num_labels()) > ndots { 0 } else { candidates.len() };
    name.set_fqdn(true);
    candidates.insert(position, name);
    candidates
}

/// Returns the hosts of the SRV records with the lowest priority, each with its TTL.
async fn targets(resolver: &TokioResolver, name: &Name, in_use: &[IpAddr]) -> Result<Hosts, LookupError> {
    let records = query(resolver, name, RecordType::SRV).await?;
    let mut targets = Vec::new();
    for record in &records {
        // The target "." says that the service does not exist.
        if let RData::SRV(srv) = &record.data
            && !srv.target.is_root()
        {
            targets.push(srv);
        }
    }
    let priority = targets.iter().map(|srv| srv.priority).min();
    targets.retain(|srv| Some(srv.priority) == priority);
    if targets.len() > HOSTS_MAX {
        return Err(LookupError::TooLarge);
    }
    let mut hosts = Vec::new();
    let srv_ttl = least_ttl(&records);
    for batch in targets.chunks(TARGETS_AT_ONCE) {
        let lookups: Vec<_> = batch.iter().map(|srv| addresses(resolver, &srv.target, Some(srv), in_use)).collect();
        let found = try_join_all(lookups).await?;
        hosts.extend(found.into_iter().flatten().map(|(host, ttl)| (host, ttl.min(srv_ttl))));
    }
    Ok(hosts)
}

/// Returns the hosts of a name's A and AAAA records, each with its TTL. `srv` is the record that has named it.
async fn addresses(
    resolver: &TokioResolver,
    name: &Name,
    srv: Option<&SRV>,
    in_use: &[IpAddr],
) -> Result<Hosts, LookupError> {
    let uses_v4 = in_use.iter().any(IpAddr::is_ipv4);
    let uses_v6 = in_use.iter().any(IpAddr::is_ipv6);
    let v4 = pin!(query(resolver, name, RecordType::A));
    let v6 = pin!(query(resolver, name, RecordType::AAAA));
    let answers = match select(v4, v6).await {
        Either::Left((v4, v6)) if uses_v6 => (v4, v6.await),
        Either::Left((v4, v6)) => (v4, timeout(AAAA_GRACE, v6).await.unwrap_or(Err(NetError::Timeout))),
        Either::Right((v6, v4)) => (v4.await, v6),
    };
    let records = match answers {
        (Ok(v4), Ok(v6)) => [v4, v6].concat(),
        (Ok(v4), Err(_)) if !uses_v6 => v4,
        (Err(_), Ok(v6)) if !uses_v4 && !v6.is_empty() => v6,
        (Err(error), Ok(found)) | (Ok(found), Err(error)) if !found.is_empty() => {
            return Err(LookupError::Incomplete(error));
        }
        (Err(error), _) | (_, Err(error)) => return Err(error.into()),
    };

    let port = srv.map(|srv| srv.port);
    let weight = srv.map_or(1, |srv| srv.weight);
    let ttl = least_ttl(&records);
    let addresses = records.iter().filter_map(|record| record.data.ip_addr());
    Ok(addresses.map(|address| (DnsRecord { address, port, weight }, ttl)).collect())
}

/// Returns the records of an answer, with the aliases that lead to them. A name that does not exist has none.
async fn query(resolver: &TokioResolver, name: &Name, kind: RecordType) -> Result<Vec<Record>, NetError> {
    match resolver.lookup(name.clone(), kind).await {
        Ok(lookup) => Ok(lookup.answers().to_vec()),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn least_ttl(records: &[Record]) -> u32 {
    records.iter().map(|record| record.ttl).min().unwrap_or(0)
}
