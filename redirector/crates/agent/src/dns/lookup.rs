//! Asks the name servers of a pool or of `/etc/resolv.conf` for the hosts of a name.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{try_join, try_join_all};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use redirector_config::DnsRecord;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

/// Most hosts of one name. Each becomes a backend that all nodes check.
const HOSTS_MAX: usize = 256;

/// Most SRV targets whose addresses are asked for at once. The resolver rejects more than 32 open requests.
const TARGETS_AT_ONCE: usize = 8;

/// Time limit for all queries of one name. The default timeouts of `resolv.conf` allow a second attempt within it.
const TIMEOUT: Duration = Duration::from_secs(12);

/// The hosts of a name.
#[derive(Debug)]
pub(super) struct DnsAnswer {
    /// Sorted, and not empty.
    pub(super) records: Vec<DnsRecord>,
    /// The shortest TTL of its records.
    pub(super) ttl: Duration,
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

/// Looks up a name. If one of its queries fails, all fails: a part of the answer would remove backends that still exist.
pub(super) async fn look_up(name: &str, server: Option<SocketAddr>) -> Result<DnsAnswer, LookupError> {
    // A new resolver has no cache, and follows changes of its file. The disk must not delay the agent's loop.
    let resolver = spawn_blocking(move || resolver(server)).await?.map_err(LookupError::Settings)?;
    // Search domains do not count, since they may differ between nodes.
    let complete = Name::from_ascii(format!("{name}.")).map_err(NetError::from)?;
    let hosts = async {
        if is_srv(name) {
            targets(&resolver, &complete).await
        } else {
            Ok(addresses(&resolver, &complete, None).await?)
        }
    };
    let hosts = timeout(TIMEOUT, hosts).await.map_err(|_| LookupError::Timeout)??;
    if hosts.len() > HOSTS_MAX {
        return Err(LookupError::TooLarge);
    }
    let ttl = hosts.iter().map(|(_, ttl)| *ttl).min().ok_or(LookupError::Empty)?;
    let mut records: Vec<DnsRecord> = hosts.into_iter().map(|(record, _)| record).collect();
    records.sort();
    Ok(DnsAnswer { records, ttl: Duration::from_secs(ttl.into()) })
}

fn resolver(server: Option<SocketAddr>) -> Result<TokioResolver, NetError> {
    let mut builder = match server {
        Some(server) => {
            let mut name_server = NameServerConfig::udp_and_tcp(server.ip());
            name_server.connections.iter_mut().for_each(|connection| connection.port = server.port());
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![name_server]);
            TokioResolver::builder_with_config(config, Default::default())
        }
        None => TokioResolver::builder_tokio()?,
    };
    // The answer must not depend on which node leads.
    builder.options_mut().use_hosts_file = ResolveHosts::Never;
    builder.build()
}

/// Returns the hosts of the SRV records with the lowest priority, each with its TTL.
async fn targets(resolver: &TokioResolver, name: &Name) -> Result<Vec<(DnsRecord, u32)>, LookupError> {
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
    for some in targets.chunks(TARGETS_AT_ONCE) {
        let lookups: Vec<_> = some.iter().map(|srv| addresses(resolver, &srv.target, Some(srv))).collect();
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
) -> Result<Vec<(DnsRecord, u32)>, NetError> {
    let (v4, v6) = try_join(query(resolver, name, RecordType::A), query(resolver, name, RecordType::AAAA)).await?;
    let records = [v4, v6].concat();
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
