//! Builds and embeds the BPF object. Only this crate needs the BPF toolchain, so the others compile beside it.
#![deny(missing_docs, unsafe_code)]

/// The BPF object: the XDP programs and their maps.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/redirector-ebpf"));
