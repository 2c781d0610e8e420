# Deploys to one server at a time, without failing a request:
#
#   ansible-playbook --inventory inventory.ini deploy.yml
#
# It stops at a server that does not pass its checks afterwards. Each server has the name of its backends.

- name: Deploy
  hosts: backends
  serial: 1
  become: true
  gather_facts: false
  tasks:
    - name: Drain the server in all its pools
      ansible.builtin.command: redirector drain {{ inventory_hostname }} --timeout 2m --output=json
      delegate_to: "{{ groups.nodes | first }}"
      register: drained
      changed_when: (drained.stdout | from_json).changed

    # Put your own tasks here.
    - name: Restart the application
      ansible.builtin.command: systemctl restart nginx

    - name: Return the server, and wait until it passes its checks
      ansible.builtin.command: redirector undrain {{ inventory_hostname }} --wait 1m --output=json
      delegate_to: "{{ groups.nodes | first }}"
      register: returned
      changed_when: (returned.stdout | from_json).changed
