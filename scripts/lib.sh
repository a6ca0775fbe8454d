# Helpers for scripts/, benches/ and tests/scenarios/. Source this file; do not run it.

set -Eeuo pipefail
# Report the location of a command that fails without printing an error.
trap 'printf "error: %s, line %s: code %s\n" "${BASH_SOURCE[0]}" "$LINENO" "$?" >&2' ERR
ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
CACHE="$ROOT/.cache"
DEMO_MODEL="${DEMO_MODEL:-$CACHE/models/SmolLM2-135M-Instruct}"
# The demo model quantized to 4 bits; its golden outputs come from llama.cpp.
TEST_MODEL="$CACHE/models/SmolLM2-135M-Instruct.Q4_1.gguf"
# Tools that scripts/setup installed take precedence over older ones of the system.
export PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$CACHE/nextest/bin:$CACHE/node/bin:$PATH"

if [ -t 2 ]; then bold=$'\033[1m' plain=$'\033[0m'; else bold="" plain=""; fi
say() { printf '\n%s== %s%s\n' "$bold" "$*" "$plain" >&2; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

# distkv_bin [demo]: prints the binary to run: $DISTKV_BIN, or a release build of this tree.
# `demo` selects a build that compiles faster, for scripts that measure nothing and need no GPU.
distkv_bin() {
    if [ -n "${DISTKV_BIN:-}" ]; then
        [ -x "$DISTKV_BIN" ] || die "DISTKV_BIN=$DISTKV_BIN is not an executable"
        printf '%s\n' "$DISTKV_BIN"
    elif [ "${1:-}" = demo ]; then
        (cd "$ROOT" && DISTKV_NVCC=none RUSTFLAGS="${RUSTFLAGS:-} -C target-cpu=native" \
            cargo build --profile demo --locked --bin distkv >&2)
        printf '%s\n' "${CARGO_TARGET_DIR:-$ROOT/target}/demo/distkv"
    else
        (cd "$ROOT" && cargo build --release --locked --bin distkv >&2)
        printf '%s\n' "${CARGO_TARGET_DIR:-$ROOT/target}/release/distkv"
    fi
}

AARCH64=aarch64-unknown-linux-gnu
# Prints a rustc that has the standard library for aarch64: the usual one, or the one from `scripts/setup --aarch64`.
aarch64_rustc() {
    local rustc
    for rustc in rustc "$CACHE/rust-aarch64/bin/rustc"; do
        if [ -d "$(cd "$ROOT" && "$rustc" --print target-libdir --target "$AARCH64" 2>/dev/null || true)" ]; then
            printf '%s\n' "$rustc"
            return
        fi
    done
    return 1
}

# test_binary NAME: prints the path of a test binary, given the JSON messages of `cargo test --no-run` on stdin.
test_binary() {
    python3 -c 'import json, sys
messages = [json.loads(line) for line in sys.stdin]
print(next(m["executable"] for m in messages if m.get("executable") and m["target"]["name"] == sys.argv[1]))' "$1"
}
