# `cargo xtask package` passes the macros `release_version`, `tree` and `scripts`.

# The tree is complete: its binary is stripped, and its man pages are compressed.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
# The example of a hook must not make the package depend on its interpreter.
%global __requires_exclude_from ^/usr/share/doc/

Name: redirector
Version: %{release_version}
Release: 1
Summary: Layer-4 load balancer in XDP
License: MIT
Requires(post): /usr/bin/systemd-sysusers

%description
Redirector balances TCP, UDP and ICMP on a cluster of nodes that are all
active. Connections survive the death of a node. It needs Linux 6.1 or newer.

%install
cp -a "%{tree}/." "%{buildroot}"

%post -f %{scripts}/after-install

%preun -f %{scripts}/before-remove

%postun -f %{scripts}/after-remove

%files
%dir /etc/redirector
/usr/bin/redirector
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/doc/redirector
%doc /usr/share/man/man1/*
