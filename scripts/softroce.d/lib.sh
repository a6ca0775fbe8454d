# For jobs in the guest: source /host/lib.sh
#
# The variables that describe the wire are already set; see wires.sh.

say() { printf '== %s\n' "$*" >&2; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

# at A|B COMMAND...: runs COMMAND on that side. Both sides share a network namespace unless the wire is netns.
at() {
    local side="$1"
    shift
    if [ "$WIRE" = netns ]; then ip netns exec "$side" "$@"; else "$@"; fi
}

# gid DEVICE: prints the index of the device's IPv4 (RoCE v2) GID, for ibv_modify_qp and perftest's -x. Run it in the
# device's namespace.
gid() {
    local at="/sys/class/infiniband/$1/ports/1" index value kind
    for index in {0..15}; do
        value="$(cat "$at/gids/$index" 2>/dev/null)" || continue
        kind="$(cat "$at/gid_attrs/types/$index" 2>/dev/null)" || continue
        case "$kind $value" in "RoCE v2 0000:0000:0000:0000:0000:ffff:"*) echo "$index"; return ;; esac
    done
    echo "$1 has no GID with an IPv4 address" >&2
    return 1
}

# packets A|B: prints the number of packets that the side has sent.
packets() {
    local net="NET_$1"
    at "$1" cat "/sys/class/net/${!net}/statistics/tx_packets"
}

# netem SIDES ARGUMENTS...: applies tc-netem(8) to the packets that SIDES (A, B or AB) send.
netem() {
    local sides="$1" side net
    shift
    [ "$WIRE" != lo ] || die "netem has no effect with --wire lo, where rxe loops packets back internally; use --wire veth or netns"
    for side in A B; do
        net="NET_$side"
        case "$sides" in *$side*) at $side tc qdisc replace dev "${!net}" root netem limit 100000 "$@" || return 1 ;; esac
    done
}

# cut [SIDES]: drops all packets, or only those that side A or B sends. rxe then retries forever if retry_cnt is 7; with
# a lower count the connection fails. If called with options, runs cut(1) instead.
cut() {
    case "${1:-}" in -*) command cut "$@" ;; *) netem "${1:-AB}" loss 100% ;; esac
}
# loss PERCENT [SIDES]
loss() { netem "${2:-AB}" loss "$1%"; }
# delay TIME [SIDES]: 5ms, 200us
delay() { netem "${2:-AB}" delay "$1"; }
# heal: removes all netem rules.
heal() {
    local side net
    for side in A B; do
        net="NET_$side"
        at $side tc qdisc del dev "${!net}" root 2>/dev/null
    done
    return 0
}

# pause SECONDS: sleeps without starting a process, which costs an emulated CPU 20 ms.
[ -p /run/never ] || mkfifo /run/never
pause() { read -r -t "$1" <>/run/never || true; }

# await SECONDS COMMAND...: retries COMMAND until it succeeds or the time is up.
await() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        pause 0.2
    done
}
listening() { at "$1" ss -Hltn "sport = :$2" | grep -q .; }

# perftest TOOL ARGUMENTS...: runs the tool's server on B and its client on A, each for at most $PERFTEST_SECONDS (60).
# Prints the client's output and returns its exit code.
perftest() {
    local tool="$1" seconds="${PERFTEST_SECONDS:-60}" server code=0 index
    shift
    index="$(at B bash -c 'source /host/lib.sh; gid "$1"' - "$DEV_B")" || return 1
    at B timeout "$seconds" "$tool" -F -d "$DEV_B" -x "$index" "$@" >/tmp/perftest.server 2>&1 &
    server=$!
    if ! await 20 listening B 18515; then
        cat /tmp/perftest.server >&2
        kill "$server" 2>/dev/null
        echo "the server of $tool did not listen" >&2
        return 1
    fi
    index="$(at A bash -c 'source /host/lib.sh; gid "$1"' - "$DEV_A")" || return 1
    at A timeout "$seconds" "$tool" -F -d "$DEV_A" -x "$index" "$@" "$PEER" || code=$?
    if [ "$code" -ne 0 ]; then kill "$server" 2>/dev/null; fi
    wait "$server" 2>/dev/null
    return "$code"
}

# --- Nodes: the guest has no Python for scripts/harness. The log of the node NAME is /tmp/NAME.log. ---
PIDS=()
# Emulated CPUs are slow, so a node counts as dead only after this long.
SILENCE_MS=60000
# With these, two nodes differ only in the order of their sums.
ENGINE=(--model /tmp/tiny --math exact --kv-dtype f32 --threads 1 --no-pin)

fail() { tail -n 40 /tmp/*.log >&2; die "$@"; }

# Writes a model with random weights to /tmp/tiny.
tiny_model() {
    echo '{"model_type": "qwen3", "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "head_dim": 16,
        "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 512, "max_position_embeddings": 1024,
        "tie_word_embeddings": false}' >/tmp/config.json
    distkv model synth --config /tmp/config.json --out /tmp/tiny || die "cannot create the model"
}

# [VIA=COMMAND] spawn NAME OPTIONS...: starts a node. COMMAND must replace its shell with its arguments.
spawn() {
    (${VIA:-exec} distkv serve --listen 127.0.0.1:0 --fabric-listen 127.0.0.1:0 --exchange-deadline-ms 60000 \
        --lost-after-ms "$SILENCE_MS" --suspicion-ms "$SILENCE_MS" "${@:2}") >"/tmp/$1.log" 2>&1 &
    PIDS+=($!)
}
has_logged() { local text; [ -e "/tmp/$1.log" ] && { read -r -d '' text <"/tmp/$1.log"; [[ "$text" == *"$2"* ]]; }; }
ready() { await 120 has_logged "$1" 'distkv: ready' || fail "$1 did not become ready"; }
start() { spawn "$@" && ready "$1"; }
url() { sed -n 's|^distkv: instance .* \(http://[^ ]*\) fabric .*|\1|p' "/tmp/$1.log"; }
address() { sed -n 's|^distkv: instance .* fabric \([^ ]*\)$|\1|p' "/tmp/$1.log"; }
cluster() { wget -q -O - "$(url "$1")/cluster"; }
# knows NAME COUNT: whether the node knows that many instances.
knows() { [ "$(cluster "$1" | grep -o '"blocks_total"' | wc -l)" -ge "$2" ]; }
stop_all() {
    kill -TERM "${PIDS[@]}" 2>/dev/null
    for pid in "${PIDS[@]}"; do wait "$pid" || fail "a node exited with code $?"; done
    PIDS=()
    [ -z "${OUT:-}" ] || tail -n +1 /tmp/*.log >>"$OUT/nodes.log"
    rm -f /tmp/*.log
}

# complete NAME TEXT PROMPT_TOKENS MAX_TOKENS [FIELDS]: prints the response to a greedy request. The number TEXT selects
# an endless text, of which the prompt is the start. FIELDS are further fields of the request, each with a comma after it.
complete() {
    local prompt
    prompt="$(awk -v x="$2" -v n="$3" 'BEGIN { while (n--) { x = (x * 75 + 74) % 65537; printf "%d%s", x % 256, n ? "," : "" } }')"
    wget -q -O - --header 'Content-Type: application/json' --post-data "{${5:-} \"prompt\": [$prompt], \"max_tokens\": $4,
        \"ignore_eos\": true, \"temperature\": 0, \"logprobs\": 0, \"return_tokens_as_token_ids\": true}" \
        "$(url "$1")/v1/completions" || fail "a request to $1 failed"
}
list() { sed "s/.*\"$1\":\[\([^]]*\)\].*/\1/" "$2"; }
# same FILE FILE COUNT: whether two responses have the same COUNT tokens and, up to rounding, the same logprobs.
same() {
    [ "$(list tokens "$1")" = "$(list tokens "$2")" ] &&
        awk -v a="$(list token_logprobs "$1")" -v b="$(list token_logprobs "$2")" -v n="$3" 'BEGIN {
            if (split(a, x, ",") != n || split(b, y, ",") != n) exit 1
            for (i = 1; i <= n; i++) if (x[i] - y[i] > 0.0002 || y[i] - x[i] > 0.0002) exit 1
        }' || { cat "$1" "$2" >&2; return 1; }
}
rdma_packets() { cat /sys/class/infiniband/*/ports/1/hw_counters/sent_pkts | awk '{ n += $1 } END { print n }'; }
