# Sample configuration for a witness: the third Raft voter of a cluster with two PostgreSQL nodes.
#
#   install -D -o quorate -g quorate -m 600 /usr/share/quorate/witness.yml /etc/quorate/witness.yml
#   editor /etc/quorate/witness.yml
#   systemctl enable --now quorate-witness

raft:
  self_addr: 192.0.2.3:2222
  partner_addrs: [192.0.2.1:2222, 192.0.2.2:2222, 192.0.2.3:2222]    # the same list on all nodes
  data_dir: /var/lib/quorate-witness
  password: 'CHANGE-ME'    # the same on all nodes
