//! Reads keepalived.conf.

pub(crate) mod checks;
pub(crate) mod election;
pub(crate) mod hooks;
pub(crate) mod instances;
pub(crate) mod lvs;
pub(crate) mod mail;
pub(crate) mod members;
pub(crate) mod scripts;
pub(crate) mod syntax;
pub(crate) mod tracking;
pub(crate) mod vrrp;
