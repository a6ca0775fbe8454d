# Sets up the virtual link ("wire") between sides A and B, with an RDMA device on each end. Sourced in the guest before
# the command runs.

# Fits the RDMA MTU of 4096 plus headers.
WIRE_MTU=4500

# wire_up KIND: creates the wire, waits until the devices can be used, and exports
#   WIRE            lo, veth or netns
#   DEV_A DEV_B     the RDMA devices; identical for lo
#   NET_A NET_B     the network devices under them
#   ADDR_A ADDR_B   their addresses, which their GIDs carry
#   PEER            the address at which A reaches B's TCP ports
wire_up() {
    ip link set lo up || return 1
    export WIRE="$1" DEV_A=rxe0 DEV_B=rxe1 NET_A=veth0 NET_B=veth1 ADDR_A=10.9.0.1 ADDR_B=10.9.0.2 PEER=127.0.0.1
    case "$WIRE" in
        lo) wire_lo ;;
        veth) wire_veth ;;
        netns) wire_netns ;;
        *) echo "unknown wire $WIRE" >&2; return 1 ;;
    esac
}

# One device in rxe's internal loopback: no packet passes through a network device.
wire_lo() {
    export DEV_B=rxe0 NET_A=dummy0 NET_B=dummy0 ADDR_B=$ADDR_A
    [ -e /sys/class/net/dummy0 ] || ip link add dummy0 type dummy || return 1
    ip link set dummy0 mtu $WIRE_MTU up || return 1
    ip addr add $ADDR_A/24 dev dummy0 || return 1
    rdma link add rxe0 type rxe netdev dummy0 || return 1
    await_gid $DEV_A $ADDR_A
}

# Both ends in one namespace. Linux would route packets between two local addresses over loopback, so routing rules send
# traffic between the two addresses over the veth pair and accept it on arrival. TCP that is not bound to one of these
# addresses stays on loopback and is unaffected by faults of the wire.
wire_veth() {
    local name
    ip link add veth0 mtu $WIRE_MTU type veth peer name veth1 mtu $WIRE_MTU || return 1
    for name in all veth0 veth1; do
        echo 1 >/proc/sys/net/ipv4/conf/$name/accept_local
        echo 0 >/proc/sys/net/ipv4/conf/$name/rp_filter
    done
    ip addr add $ADDR_A/32 dev veth0 && ip addr add $ADDR_B/32 dev veth1 || return 1
    ip link set veth0 up && ip link set veth1 up || return 1
    # ARP does not resolve local addresses, so add static neighbor entries.
    ip neigh replace $ADDR_B dev veth0 lladdr "$(cat /sys/class/net/veth1/address)" nud permanent || return 1
    ip neigh replace $ADDR_A dev veth1 lladdr "$(cat /sys/class/net/veth0/address)" nud permanent || return 1
    ip route add $ADDR_B dev veth0 src $ADDR_A table 100 && ip route add $ADDR_A dev veth1 src $ADDR_B table 100 || return 1
    ip rule add pref 1 iif veth0 lookup local && ip rule add pref 1 iif veth1 lookup local || return 1
    ip rule add pref 2 from $ADDR_A to $ADDR_B lookup 100 && ip rule add pref 2 from $ADDR_B to $ADDR_A lookup 100 || return 1
    # Move the rule for local addresses from the first position to after these rules.
    ip rule add pref 3 lookup local && ip rule del pref 0 || return 1
    rdma link add rxe0 type rxe netdev veth0 && rdma link add rxe1 type rxe netdev veth1 || return 1
    await_gid $DEV_A $ADDR_A && await_gid $DEV_B $ADDR_B
}

# Two namespaces, like two hosts; TCP also goes over the wire.
wire_netns() {
    local side net dev addr
    export PEER=$ADDR_B
    for side in A B; do ip netns add $side && ip -n $side link set lo up || return 1; done
    ip link add veth0 mtu $WIRE_MTU netns A type veth peer name veth1 mtu $WIRE_MTU netns B || return 1
    for side in A B; do
        net=NET_$side dev=DEV_$side addr=ADDR_$side
        ip -n $side addr add ${!addr}/24 dev ${!net} && ip -n $side link set ${!net} up || return 1
        ip netns exec $side rdma link add ${!dev} type rxe netdev ${!net} || return 1
        # Older kernels open RoCE's UDP port only in the initial namespace, so no packet would arrive in this one.
        if ! ip netns exec $side ss -Hlun 'sport = :4791' | grep -q .; then
            echo "the rxe of Linux $(uname -r) knows one network namespace only; --wire netns needs 7.1 or newer. Pass such a kernel with --kernel FILE.deb, or use --wire veth" >&2
            return 1
        fi
    done
    await_gid $DEV_A $ADDR_A A && await_gid $DEV_B $ADDR_B B
}

# rails_up: adds two rails, each a veth pair in a subnet of its own. Rail 0 joins the RDMA devices a0 (10.10.0.1) and b1
# (10.10.0.2), and rail 1 joins a1 (10.11.0.1) and b0 (10.11.0.2). Their network devices are net-a0 and so on. As on a
# real host with several rails, each port has its own routing table.
rails_up() {
    local rail side port address
    echo 0 >/proc/sys/net/ipv4/conf/all/rp_filter
    ip rule add pref 3 lookup local 2>/dev/null && ip rule del pref 0
    for rail in 0 1; do
        ip link add net-a$rail mtu $WIRE_MTU type veth peer name net-b$((1 - rail)) mtu $WIRE_MTU || return 1
        for side in a$rail:1 b$((1 - rail)):2; do
            port=${side%:*} address=10.1$rail.0.${side#*:}
            echo 1 >/proc/sys/net/ipv4/conf/net-$port/accept_local
            ip addr add $address/32 dev net-$port && ip rule add pref 1 iif net-$port lookup local || return 1
            ip rule add pref 1 from $address to $address lookup local || return 1
            ip rule add pref 2 from $address lookup 1$rail${side#*:} || return 1
            # Without this, packets for the other rail would be delivered locally.
            ip route add unreachable default table 1$rail${side#*:} || return 1
            rdma link add $port type rxe netdev net-$port || return 1
        done
        rail_link $rail && await_gid a$rail 10.1$rail.0.1 && await_gid b$((1 - rail)) 10.1$rail.0.2 || return 1
    done
}

# rail_link RAIL: brings a rail's link up, and adds the routes and neighbors that the kernel drops when it goes down.
rail_link() {
    local nets=("" "net-a$1" "net-b$((1 - $1))") own
    ip link set "${nets[1]}" up && ip link set "${nets[2]}" up || return 1
    for own in 1 2; do
        ip route replace "10.1$1.0.0/24" dev "${nets[own]}" table "1$1$own" || return 1
        ip neigh replace "10.1$1.0.$((3 - own))" dev "${nets[own]}" nud permanent \
            lladdr "$(cat "/sys/class/net/${nets[3 - own]}/address")" || return 1
    done
}

rails_down() {
    local port
    for port in a0 a1 b0 b1; do rdma link delete $port; done
    ip link delete net-a0 && ip link delete net-a1
}

# await_gid DEVICE ADDRESS [NAMESPACE]: waits for the GID, which appears some time after the address is added.
await_gid() {
    local within=() tries
    [ -z "${3:-}" ] || within=(ip netns exec "$3")
    for tries in {1..100}; do
        "${within[@]}" bash -c 'source /host/lib.sh; gid "$1" >/dev/null' - "$1" 2>/dev/null && return
        sleep 0.1
    done
    echo "$1 has no GID for $2 after 10 s" >&2
    return 1
}
