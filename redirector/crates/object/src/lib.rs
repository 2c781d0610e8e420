//! Embeds the BPF object. The build takes it from `prebuilt/`, and compiles it only if its sources have changed.
#![deny(unsafe_code)]

/// The BPF object: the XDP programs and their maps.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/redirector-ebpf"));
