//! What the report says about the lines of keepalived that the converter does not read.

use crate::notes::{Dialect, Keywords, look_up};
use crate::statement::Outcome::{Changed, Lost, Unneeded};
use crate::statement::{Outcome, Statement};

pub(crate) const DIALECT: Dialect = Dialect { explain, quote };

const KEYWORDS: Keywords = &[
    (Unneeded, "authentication auth_type auth_pass", "the nodes have a key and certificates"),
    (
        Unneeded,
        "virtual_router_id advert_int version vrrp_version native_ipv6 vrrp_mcast_group* mcast_dst_ip unicast_ttl \
         unicast_fault_no_peer check_unicast_src vrrp_check_unicast_src old_unicast_checksum track_src_ip \
         skip_check_adv_addr vrrp_skip_check_adv_addr strict_mode vrrp_strict lower_prio_no_advert \
         vrrp_lower_prio_no_advert higher_prio_send_advert vrrp_higher_prio_send_advert down_timer_adverts \
         vrrp_down_timer_adverts kernel_rx_buf_size vrrp_rx_bufs* vmac_xmit_base accept global_tracking \
         sync_group_tracking_weight vrrp_startup_delay linkbeat_use_polling promote_secondaries",
        "heartbeats replace VRRP",
    ),
    (Unneeded, "garp_* vrrp_garp_* vrrp_gna_* vrrp_min_garp gna_interval", "the holder repeats its announcements"),
    (Unneeded, "lvs_sync_daemon*", "the nodes replicate their flows"),
    (
        Unneeded,
        "router_id lvs_id instance use_pid_dir process_name* vrrp_process_name checker_process_name child_wait_time \
         enable_script_security max_auto_priority min_auto_priority_delay vrrp_priority checker_priority vrrp_no_swap \
         checker_no_swap vrrp_rt_priority checker_rt_priority vrrp_iptables vrrp_ipsets nftables* lvs_flush* \
         dynamic_interfaces debug umask snmp_name log_all_failures checker_log_all_failures",
        "it concerns only keepalived's own process",
    ),
    (Unneeded, "nat_mask", "keepalived ignores it too"),
    (Unneeded, "sh-fallback mh-fallback", "a backend that is down gets no new flows"),
    (Unneeded, "inhibit_on_failure sorry_server_inhibit", "a backend that fails its probe keeps its connections"),
    (Unneeded, "ha_suspend warmup fast_recovery alpha omega init_fail", "every node checks from its start on"),
    (Changed, "helo_name", "the probe says keepalived's default name: edit its `steps` to change that"),
    (Unneeded, "http_protocol enable_sni ip_family", "the probe or the address decides this"),
    (Changed, "use_vmac* use_ipvlan", "there is no virtual MAC address: the holder announces its own"),
    (Changed, "dont_track_primary", "a node that its peers cannot reach loses its VIPs"),
    (Changed, "delay_before_retry", "a failed probe is repeated after its interval"),
    (Changed, "delay fork_delay terminate_delay", "the probe looks for the process once a second"),
    (Lost, "virtual_routes virtual_rules", "add and remove them in a [[hook]] on vip-acquired and vip-released"),
    (Lost, "static_ipaddress static_routes static_rules", "move them to the host's network configuration"),
    (Lost, "notify_* vrrp_notify_* lvs_notify_*", "no [[hook]] has such an event"),
    (Lost, "startup_script* shutdown_script* net_namespace*", "move it to the agent's systemd unit"),
    (Lost, "enable_snmp* enable_traps snmp_socket enable_dbus", "the agent has Prometheus metrics and an API"),
    (Lost, "track_file vrrp_track_file FILE_CHECK", "write a `command` probe that reads the file"),
    (Lost, "bfd_instance track_bfd BFD_CHECK", "run BFD in BIRD or FRR; no VIP follows it"),
    (Changed, "lthreshold", "a full backend gets a new connection as soon as one ends"),
    (Lost, "lvs_timeouts", "set them in [flow_timeouts]"),
    (Lost, "persistence_granularity persistence_engine", "`hash` uses the client's address, and no content"),
    (Lost, "no_accept", "the holder of the VIP accepts its packets"),
    (Lost, "digest", "the probe checks only the status; set `body` to a text of the page"),
    (Lost, "regex*", "the probe can only search for plain text, in `body`"),
    (Lost, "bindto bind_if bind_port fwmark", "the kernel chooses the source of a probe, and sets no mark"),
    (Lost, "misc_dynamic", "a probe changes no weight, and each exit status but 0 is a failure"),
    (Lost, "SSL", "probes have no client certificate; `ca` names the authority of the servers"),
    (Lost, "~SEQ* ~LST*", "loops are not expanded: write their lines out"),
];

fn explain(statement: &Statement) -> Option<(Outcome, &'static str)> {
    look_up(KEYWORDS, statement.word(0))
}

fn quote(statement: &Statement) -> String {
    // An unknown keyword may be a misspelt `auth_pass`.
    let is_unknown = statement.outcome().is_none() && explain(statement).is_none();
    let mut words = Vec::new();
    for word in &statement.words {
        let lower_case = word.to_lowercase();
        if is_unknown || lower_case.starts_with("auth") || lower_case.contains("pass") {
            words.extend(word.split(['=', ':', ' ']).next());
            break;
        }
        words.push(word.as_str());
    }
    words.join(" ")
}
