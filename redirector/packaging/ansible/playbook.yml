# Installs Redirector, forms a cluster, prepares the backends, and applies services.toml:
#
#   ansible-playbook --inventory inventory.ini playbook.yml
#
# A second run changes nothing. After a host was reinstalled, a run returns it to the cluster.

# With NAT or source NAT, the backends need nothing.
- name: Find the backends with direct server return
  hosts: backends
  gather_facts: false
  tasks:
    - name: Group them
      ansible.builtin.group_by:
        key: direct_backends
      when: redirector_vips | default([]) | length > 0
      changed_when: false

- name: Install the package
  hosts: nodes:direct_backends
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
  hosts: direct_backends
  become: true
  gather_facts: false
  tasks:
    - name: Put the VIPs on lo
      ansible.builtin.command:
        argv: "{{ ['redirector', 'prepare-backend', '--output=json', redirector_vips] | flatten }}"
      register: prepared
      changed_when: (prepared.stdout | from_json).changed

- name: Form the cluster
  hosts: nodes
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    members: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('certificate.stat.exists') | map(attribute='inventory_hostname') | list }}"
    # Any member can admit the others. So the first host of the inventory may be reinstalled too.
    first: "{{ (members + ansible_play_hosts) | first }}"
    sources: "{{ [redirector_source | default([])] | flatten }}"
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
      ansible.builtin.command: redirector pki token --valid-for 10m --output=json
      delegate_to: "{{ first }}"
      when: inventory_hostname not in members + [first]
      register: token
      changed_when: false
      no_log: true

    # The token goes to standard input, so that other users of the host do not see it.
    - name: Join the cluster
      ansible.builtin.command:
        cmd: >-
          redirector join {{ (token.stdout | from_json).server }} --token - --replace
          {% for source in sources %} --source {{ source }} {% endfor %}
        stdin: "{{ (token.stdout | from_json).token }}"
      when: token is not skipped
      throttle: 1

    - name: Start the agent
      ansible.builtin.systemd:
        name: redirector
        enabled: true
        state: started

    - name: Find the name of the node
      ansible.builtin.command: redirector status --output=json
      when: sources | length > 0
      register: status
      changed_when: false
      # These say how the cluster is.
      failed_when: status.rc not in [0, 4, 5]

    - name: Set the source addresses
      ansible.builtin.command:
        argv: [redirector, set, member, "{{ (status.stdout | from_json).node }}", "source={{ sources | to_json }}", --output=json]
      when: sources | length > 0
      register: sourced
      changed_when: (sourced.stdout | from_json).changed
      throttle: 1

    - name: Copy the services
      ansible.builtin.copy:
        src: services.toml
        dest: /etc/redirector/services.toml
        mode: "0600"

    - name: Apply the services
      ansible.builtin.command: redirector apply /etc/redirector/services.toml --output=json
      when: inventory_hostname == first
      register: applied
      changed_when: (applied.stdout | from_json).changed

    # They name the backends and nodes that stay drained.
    - name: Show the warnings of apply
      ansible.builtin.debug:
        msg: "{{ (applied.stdout | from_json).warnings }}"
      when: applied is not skipped and (applied.stdout | from_json).warnings | length > 0

    - name: Open the port of metrics and console
      ansible.builtin.lineinfile:
        path: /etc/redirector/node.toml
        regexp: ^{{ item.key }}\s*=
        insertafter: ^\[node\]
        line: "{{ item.key }} = {{ item.value | to_json }}"
      loop:
        - { key: http, value: "{{ redirector_http | default('') }}" }
        - { key: http_names, value: "{{ redirector_http_names | default('') }}" }
      when: item.value | length > 0
      notify: Restart the agent

  handlers:
    # Forwarding continues.
    - name: Restart the agent
      ansible.builtin.systemd:
        name: redirector
        state: restarted
      throttle: 1
