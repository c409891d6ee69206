#!/bin/sh
# Adds the address on the primary and removes it on other nodes. Arguments: action, role, cluster.
#
# Name this script in `on_start`, `on_stop` and `on_role_change` under `postgresql.callbacks`. PostgreSQL must listen on all addresses.
# `arping` is in the package iputils-arping. Allow both commands in /etc/sudoers.d/quorate:
#
#   postgres ALL = (root) NOPASSWD: /usr/sbin/ip address *, /usr/bin/arping *
address=10.0.0.100 interface=eth0
case $1:$2 in
  on_start:primary | on_role_change:primary)
    sudo ip address replace $address/24 dev $interface
    sudo arping -q -c 1 -U -I $interface $address
    ;;
  on_start:* | on_stop:* | on_role_change:*)
    sudo ip address delete $address/24 dev $interface 2>/dev/null || true
    ;;
esac
