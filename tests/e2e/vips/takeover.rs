//! Announcements of VIPs after a takeover (gratuitous ARP and unsolicited neighbour advertisements): a burst, then
//! repetitions, only from the new holder.
