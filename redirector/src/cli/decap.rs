//! `run --decap`: runs on a backend, and attaches an XDP program that removes the tunnel headers that nodes have added.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::maps::{Array, LpmTrie, MapData};
use redirector_agent::logging;
use redirector_base::boot::boot_id;
use redirector_base::bpf::link::Mode;
use redirector_base::netlink::{Event, Watch};
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use redirector_base::worker::runtime;
use redirector_base::{netlink, systemd};
use redirector_config::{DecapConfig, LogFormat, Prefix, XdpMode};
use redirector_dataplane::bpf::pin_lock;
use redirector_dataplane::maps::update::update_trie;
use redirector_dataplane::program::{attach, load};
use redirector_ebpf::decap::DecapParams;
use redirector_tables::address::{mac_word, mapped};
use redirector_types::net::interface::Interface;

use super::target::interface_pins;

/// Removes tunnel headers as the `[decap]` table of a file says, until a signal comes.
pub(super) fn run(file: &Path, mode: XdpMode, log_format: LogFormat) -> Result<()> {
    let settings = redirector_config::load_decap(file)?;
    let _log = logging::start(log_format);
    runtime()?.block_on(serve(file, &settings, mode))
}

/// The maps with this host's addresses, for the program of one interface.
struct AddressMaps {
    /// The index of that interface.
    interface: u32,
    ip_addresses: LpmTrie<MapData, [u32; 4], u32>,
    /// The interface's MAC address, and the key of path heartbeats.
    params: Array<MapData, DecapParams>,
}

/// Attaches the program, or takes over the one that a killed process has left, and runs until a stop signal. Then
/// detaches it: the program would keep answering path heartbeats, and nodes would keep sending to a stopped backend.
async fn serve(file: &Path, settings: &DecapConfig, mode: XdpMode) -> Result<()> {
    let mut signals = ProcessSignals::listen()?;
    let mut watch = netlink::watch()?;
    let addresses = own_addresses(&netlink::interfaces().await?);
    let mut locks = Vec::new();
    let mut pin_dirs = Vec::new();
    let mut maps = Vec::new();
    let mut result = Ok(());
    for name in &settings.interfaces {
        let interface = netlink::interface(name).await?;
        let pins = interface_pins("decap", name)?;
        let directory = load::prepare(&pins)?;
        locks.push(pin_lock::hold(&directory)?);
        pin_dirs.push(pins);
        match attach(settings, &interface, &directory, mode, &addresses) {
            Ok((mode, map)) => {
                tracing::info!(interface = name, %mode, "removing tunnel headers");
                maps.push(map);
            }
            Err(error) => {
                // The interfaces that are attached already must still be detached below.
                result = Err(error);
                break;
            }
        }
    }

    if result.is_ok() {
        systemd::ready();
        follow_changes(file, &mut signals, &mut watch, &mut maps).await;
        systemd::stopping();
    }
    for pins in pin_dirs {
        attach::unload(&pins)?;
    }
    tracing::info!("decap stopped: its program is detached");
    result
}

/// Keeps this host's addresses and the heartbeat key in the maps current, until a signal stops the process.
async fn follow_changes(file: &Path, signals: &mut ProcessSignals, watch: &mut Watch, maps: &mut [AddressMaps]) {
    loop {
        tokio::select! {
            signal = signals.next() => match signal {
                ProcessSignal::Stop => return,
                ProcessSignal::Reload => match reload_key(file, maps) {
                    Ok(()) => tracing::info!("path_heartbeat_key reloaded; other changes need a restart"),
                    Err(error) => tracing::error!("reload failed, keeping the old path_heartbeat_key: {error:#}"),
                },
            },
            Some(event) = watch.next() => {
                if matches!(event, Event::AddressesChanged | Event::Link { .. } | Event::Missed)
                    && let Err(error) = update_addresses(maps).await
                {
                    tracing::error!("tunnels to new addresses of this host do not work until decap restarts: {error:#}");
                }
            }
        }
    }
}

/// Replaces the key of path heartbeats. A restart would detach the program, and interrupt the tunnels.
fn reload_key(file: &Path, all: &mut [AddressMaps]) -> Result<()> {
    let (key, key_id) = heartbeat_key(&redirector_config::load_decap(file)?);
    for maps in all {
        let params = DecapParams { key, key_id, ..maps.params.get(&0, 0)? };
        maps.params.set(0, params, 0)?;
    }
    Ok(())
}

/// Returns the key of path heartbeats and its id. Id 0: there is none.
fn heartbeat_key(settings: &DecapConfig) -> ([u64; 2], u8) {
    settings.path_heartbeat_key.map_or(([0; 2], 0), |key| (key.words(), key.number()))
}

async fn update_addresses(all: &mut [AddressMaps]) -> Result<()> {
    let interfaces = netlink::interfaces().await?;
    let addresses = trie_entries(&own_addresses(&interfaces));
    for maps in all {
        update_trie(&mut maps.ip_addresses, &addresses, "DECAP_ADDRESSES")?;
        if let Some(interface) = interfaces.iter().find(|interface| interface.index == maps.interface) {
            let params = DecapParams { mac: mac_word(interface.mac), ..maps.params.get(&0, 0)? };
            maps.params.set(0, params, 0)?;
        }
    }
    Ok(())
}

fn own_addresses(interfaces: &[Interface]) -> Vec<Prefix> {
    let addresses = interfaces.iter().flat_map(|interface| &interface.addresses);
    addresses.map(|(address, _)| Prefix::from(*address)).collect()
}

fn attach(
    settings: &DecapConfig,
    interface: &Interface,
    directory: &Path,
    mode: XdpMode,
    addresses: &[Prefix],
) -> Result<(Mode, AddressMaps)> {
    let mut ebpf = load::open_decap(directory)?;
    let (key, key_id) = heartbeat_key(settings);
    let params = DecapParams {
        mac: mac_word(interface.mac),
        key,
        boot_id: boot_id(),
        cluster: settings.cluster,
        gue_port: redirector_ebpf::abi::GUE_PORT.to_be(),
        key_id,
        pad: 0,
    };
    let map = ebpf.map_mut("DECAP_CONFIG").context("the object has no map DECAP_CONFIG")?;
    Array::<_, DecapParams>::try_from(map)?.set(0, params, 0)?;
    for (name, prefixes) in
        [("DECAP_SOURCES", &settings.sources[..]), ("DECAP_VIPS", &settings.vips), ("DECAP_ADDRESSES", addresses)]
    {
        let map = ebpf.map_mut(name).with_context(|| format!("the object has no map {name}"))?;
        update_trie(&mut LpmTrie::try_from(map)?, &trie_entries(prefixes), name)?;
    }
    let mode = attach::attach(load::program(&mut ebpf, "redirector_decap")?, directory, interface, mode)?;
    let ip_addresses = ebpf.take_map("DECAP_ADDRESSES").context("the object has no map DECAP_ADDRESSES")?.try_into()?;
    let params = ebpf.take_map("DECAP_CONFIG").context("the object has no map DECAP_CONFIG")?.try_into()?;
    Ok((mode, AddressMaps { interface: interface.index, ip_addresses, params }))
}

fn trie_entries(prefixes: &[Prefix]) -> HashMap<(u32, [u32; 4]), u32> {
    prefixes.iter().map(|prefix| ((mapped_length(prefix), mapped(prefix.address()).words), 1)).collect()
}

/// Returns the length of a prefix in a trie that has IPv4 addresses in their IPv6-mapped form.
fn mapped_length(prefix: &Prefix) -> u32 {
    u32::from(prefix.length()) + if prefix.address().is_ipv4() { 96 } else { 0 }
}
