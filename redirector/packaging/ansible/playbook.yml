# Installs Redirector, forms a cluster, prepares the backends, and applies services.toml:
#
#   ansible-playbook --inventory inventory.ini playbook.yml
#
# A second run changes nothing. After a host was reinstalled, a run returns it to the cluster.

- name: Install the package
  hosts: nodes:backends
  become: true
  gather_facts: false
  vars:
    package_file: /var/cache/{{ redirector_package | basename }}
  tasks:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ redirector_package }}"
        dest: "{{ package_file }}"
        mode: "0644"

    - name: Install the .deb
      ansible.builtin.apt:
        deb: "{{ package_file }}"
      when: package_file.endswith('.deb')

    - name: Install the .rpm
      ansible.builtin.dnf:
        name: "{{ package_file }}"
        disable_gpg_check: true
      when: package_file.endswith('.rpm')

- name: Prepare the backends
  hosts: backends
  become: true
  gather_facts: false
  tasks:
    - name: Put the VIPs on lo
      ansible.builtin.command:
        argv: "{{ ['redirector', 'prepare-backend'] + redirector_vips }}"
      register: prepared
      changed_when: "'saved already' not in prepared.stdout"

- name: Form the cluster
  hosts: nodes
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    members: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('certificate.stat.exists') | map(attribute='inventory_hostname') | list }}"
    # Any member can admit the others. So the first host of the inventory may be reinstalled too.
    first: "{{ (members + ansible_play_hosts) | first }}"
  tasks:
    - name: Find the members
      ansible.builtin.stat:
        path: /etc/redirector/node.crt
      register: certificate

    # It fails if a cluster still counts this host as its member, such as one outside of --limit.
    - name: Create the cluster
      ansible.builtin.command: redirector init
      when: not members and inventory_hostname == first
      register: created
      # The output has join tokens.
      no_log: true
      failed_when: false

    - name: Report why the cluster was not created
      ansible.builtin.fail:
        msg: "{{ created.stderr }}"
      when: created.rc | default(0) != 0

    - name: Make a join token
      ansible.builtin.command: redirector pki token --valid-for 10m
      delegate_to: "{{ first }}"
      when: inventory_hostname not in members + [first]
      register: token
      changed_when: false
      no_log: true

    # The token goes to standard input, so that other users of the host do not see it.
    - name: Join the cluster
      ansible.builtin.command:
        cmd: redirector join {{ token.stdout.split()[2] }} --token - --replace
        stdin: "{{ token.stdout.split() | last }}"
      when: token is not skipped
      throttle: 1

    - name: Start the agent
      ansible.builtin.systemd:
        name: redirector
        enabled: true
        state: started

    - name: Copy the services
      ansible.builtin.copy:
        src: services.toml
        dest: /etc/redirector/services.toml
        mode: "0600"

    - name: Apply the services
      ansible.builtin.command: redirector apply /etc/redirector/services.toml
      when: inventory_hostname == first
      register: applied
      changed_when: "'committed: 0 changes' not in applied.stdout"

    # They name the backends and nodes that stay drained.
    - name: Show the warnings of apply
      ansible.builtin.debug:
        var: applied.stderr_lines
      when: applied.stderr | default('') | length > 0
