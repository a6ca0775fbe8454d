# Builds the guest of scripts/softroce, which sources this file: a kernel and an initramfs from Debian packages. The
# packages are downloaded and unpacked under $STORE, never installed. apt uses private lists and a private cache there,
# so root is not needed and the host's apt state is untouched.

# Packages of the guest; apt adds their dependencies.
GUEST_PACKAGES=(bash busybox-static kmod iproute2 iputils-ping ibverbs-utils ibverbs-providers rdmacm-utils perftest
    libgcc-s1 libstdc++6)
# File name patterns of the programs to include; busybox provides the rest of user space.
GUEST_PROGRAMS=(bash kmod ip ss tc bridge rdma ping 'ibv_*' 'ib_write_*' 'ib_read_*' 'ib_send_*' 'ib_atomic_*' rping ucmatose)
# Libraries that Rust and C++ programs link to, in addition to those that GUEST_PROGRAMS need.
GUEST_LIBRARIES=(libc.so.6 libm.so.6 libdl.so.2 libpthread.so.0 librt.so.1 libutil.so.1 libresolv.so.2 libgcc_s.so.1
    libstdc++.so.6 libibverbs.so.1 librdmacm.so.1)
# Loaded at boot, each after its dependencies.
GUEST_MODULES=(virtio_pci virtio_console 9pnet_virtio 9p dummy veth sch_netem ib_core ib_uverbs rdma_cm rdma_ucm rdma_rxe)
# Optional: not every kernel builds these as modules or needs them. rxe looks up its checksum algorithm by name when a
# device is created, so depmod does not see the dependency.
GUEST_MODULES_IF_ANY=(crc32_generic crc32_pclmul crc32c_generic crc32c_intel)

# apt_apart TOOL ARGUMENTS...: runs an apt tool with private lists, a private cache and an empty package status.
apt_apart() {
    local tool="$1" at="$STORE/apt"
    shift
    mkdir -p "$at/state/lists/partial" "$at/cache/archives/partial"
    [ -e "$at/status" ] || : >"$at/status"
    # apt's sandbox user may be unable to read a checkout in a home directory.
    "$tool" -q -o Dir::State="$at/state" -o Dir::State::status="$at/status" -o Dir::Cache="$at/cache" \
        -o Dir::Log="$at" -o APT::Sandbox::User=root -o Acquire::Languages=none -o Acquire::Retries=3 \
        -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false "$@"
}

# Lists the generic kernels that apt offers, newest first. Skips cloud and real-time builds, and packages with a
# two-part version, which contain no kernel.
kernels_offered() {
    apt_apart apt-cache search --names-only '^linux-image-[0-9]+[.][0-9]+[.].*-amd64$' | sed 's/ .*//' |
        grep -v -e -cloud- -e -rt- | sort -rV
}

# Sorts kernels by preference, 6.1 first. Its rxe runs in softirqs; newer kernels use workqueues, which a polling
# process starves: 64 bytes take 50 to 100 us on 6.1, and 1 to 7 ms on newer kernels.
kernels_wanted() { awk '/-6[.]1[.]/ {print; next} {later[++n] = $0} END {for (i = 1; i <= n; i++) print later[i]}'; }

# Prints the first kernel whose rxe supports network namespaces, if any.
kernel_for_namespaces() { grep -m1 -E '^linux-image-(7[.][1-9]|7[.][1-9][0-9]|[89][.]|[1-9][0-9])' || true; }

# has_rxe DEB...
# Avoids grep -q, because dpkg-deb would report a broken pipe.
has_rxe() {
    local deb
    for deb in "$@"; do
        if dpkg-deb --fsys-tarfile "$deb" | tar -t | grep '/rdma_rxe\.ko' >/dev/null; then return 0; fi
    done
    return 1
}

# Downloads packages to $STORE/debs: user/ for user space, kernel/ for the default kernel, and kernel-netns/ for one
# with namespace support, if apt has it.
guest_fetch() {
    local name log="$STORE/apt.log" into="$STORE/debs.part"
    command -v apt-get >/dev/null && command -v dpkg-deb >/dev/null ||
        die "building the guest needs apt-get and dpkg-deb: run this on Debian or Ubuntu"
    say "softroce: downloading Debian packages for the guest (about 100 MiB, kept in .cache/softroce)"
    apt_apart apt-get update >"$log" 2>&1 || { cat "$log" >&2; die "apt-get update failed: see above; is the Debian mirror reachable?"; }
    rm -rf "$into"
    mkdir -p "$into/user" "$into/kernel" "$into/kernel-netns"
    # fetch_kernel NAME FOLDER: newer kernels are split into several packages.
    fetch_kernel() {
        local names=("$1") part
        rm -f "$2"/*.deb
        for part in base binary modules; do
            if apt_apart apt-cache show "$1" | grep "^Depends:.*linux-$part-" >/dev/null; then names+=("${1/image/$part}"); fi
        done
        (cd "$2" && apt_apart apt-get download "${names[@]}") >"$log" 2>&1 ||
            { cat "$log" >&2; die "${names[*]} could not be downloaded: see above"; }
        has_rxe "$2"/*.deb || { echo "$1 has no rdma_rxe" >&2; return 1; }
    }
    kernels_offered >"$STORE/kernels"
    for name in $(kernels_wanted <"$STORE/kernels" | head -n 3) ""; do
        [ -n "$name" ] || die "apt offers no linux-image-*-amd64 with rdma_rxe"
        if fetch_kernel "$name" "$into/kernel"; then break; fi
    done
    name="$(kernel_for_namespaces <"$STORE/kernels")"
    if [ -n "$name" ]; then fetch_kernel "$name" "$into/kernel-netns" || rm -f "$into"/kernel-netns/*.deb; fi
    # With an empty package status, apt downloads all dependencies.
    apt_apart apt-get clean
    apt_apart apt-get install --download-only --no-install-recommends -y "${GUEST_PACKAGES[@]}" >"$log" 2>&1 ||
        { cat "$log" >&2; die "the guest's packages could not be downloaded: see above"; }
    mv "$STORE"/apt/cache/archives/*.deb "$into/user/"
    rm -rf "$STORE/debs"
    mv "$into" "$STORE/debs"
}

# Lists the guest's package files. The kernel comes from --kernel; otherwise it is the one with namespace support if the
# wire needs it and it is available; otherwise the default.
guest_parts() {
    local kernel=("${KERNEL[@]}")
    if [ "${#kernel[@]}" -eq 0 ] && [ "$WIRE" = netns ]; then kernel=("$STORE"/debs/kernel-netns/*.deb); fi
    if [ "${#kernel[@]}" -eq 0 ] || [ ! -e "${kernel[0]}" ]; then kernel=("$STORE"/debs/kernel/*.deb); fi
    printf '%s\n' "${kernel[@]}" "$STORE"/debs/user/*.deb
}

# Cache key of the guest: a hash of the package file names, which include versions, and of the build scripts.
guest_key() {
    { guest_parts | sed 's|.*/||'; cat "$PARTS/guest.sh" "$PARTS/init"; } | sha256sum | head -c 16
}

# uncompressed BZIMAGE: writes the embedded ELF kernel to stdout. Decompressing in the guest takes seconds under
# emulation.
uncompressed() {
    local setup offset length magic
    # Linux boot protocol: the number of setup sectors, then the payload's offset and length.
    setup="$(od -An -tu1 -j $((0x1f1)) -N 1 "$1")"
    read -r offset length < <(od -An -tu4 -j $((0x248)) -N 8 "$1")
    [ "$setup" -ne 0 ] || setup=4
    offset=$(((setup + 1) * 512 + offset))
    magic="$(od -An -tx1 -j "$offset" -N 4 "$1" | tr -d ' ')"
    payload() { dd if="$1" bs=1M iflag=skip_bytes,count_bytes skip="$offset" count="$2" status=none; }
    # xz and zstd payloads are followed by their size, four bytes.
    case "$magic" in
        fd377a58) payload "$1" $((length - 4)) | xz -dc ;;
        28b52ffd) payload "$1" $((length - 4)) | zstd -qdc ;;
        1f8b*) payload "$1" "$length" | gzip -dc ;;
        *) die "unknown kernel compression format ($magic)" ;;
    esac
}

# Builds $STORE/guest-KEY: kernel, initramfs, libraries (names), release.
guest_build() {
    local into="$1" work root tree kernel="" release file name module base loader libs
    say "softroce: building the guest (once)"
    work="$(mktemp -d "$STORE/build.XXXXXX")"
    BUILDING="$work"
    root="$work/root" tree="$work/tree"
    mkdir -p "$root" "$work/guest"
    guest_parts | while read -r file; do dpkg-deb -x "$file" "$root"; done

    # The kernel.
    for file in "$root"/boot/vmlinuz-* "$root"/usr/lib/modules/*/vmlinuz; do [ ! -f "$file" ] || kernel="$file"; done
    [ -n "$kernel" ] || die "the kernel packages contain no vmlinuz"
    for file in "$root"/lib/modules/*/kernel "$root"/usr/lib/modules/*/kernel; do [ ! -d "$file" ] || release="$(basename "$(dirname "$file")")"; done
    uncompressed "$kernel" >"$work/guest/kernel"
    [ "$(head -c 4 "$work/guest/kernel" | od -An -c | tr -d ' ')" = '177ELF' ] || die "cannot extract an ELF kernel from $kernel"
    printf '%s\n' "$release" >"$work/guest/release"

    mkdir -p "$tree"/{bin,lib64,usr/lib/x86_64-linux-gnu/libibverbs,etc/libibverbs.d,proc,sys,dev,tmp,run,root,host,out,modules,var}
    ln -s bin "$tree/sbin"
    ln -s ../bin "$tree/usr/bin"
    ln -s ../bin "$tree/usr/sbin"
    ln -s ../run "$tree/var/run"

    # User space. Libraries are resolved with the packages' own dynamic loader.
    libs="$root/lib/x86_64-linux-gnu:$root/usr/lib/x86_64-linux-gnu"
    loader="$(readlink -f "$root/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2" || true)"
    [ -x "$loader" ] || loader="$root/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"
    [ -x "$loader" ] || die "libc6 contains no dynamic loader"
    cp -L "$loader" "$tree/lib64/ld-linux-x86-64.so.2"
    guest_library() { [ -e "$tree/usr/lib/$(basename "$1")" ] || cp -L "$1" "$tree/usr/lib/"; }
    guest_libraries_of() {
        local library
        "$loader" --library-path "$libs" --list "$1" | awk '/=> \//{print $3}' | while read -r library; do
            case "$library" in *ld-linux*) ;; *) guest_library "$library" ;; esac
        done
    }
    for name in "${GUEST_PROGRAMS[@]}"; do
        # shellcheck disable=SC2231
        for file in "$root"/{bin,sbin,usr/bin,usr/sbin}/$name; do
            if [ ! -x "$file" ]; then continue; fi
            cp -L "$file" "$tree/bin/"
            guest_libraries_of "$file"
        done
    done
    for name in bash kmod ip tc rdma ping ibv_devinfo ib_write_lat ib_write_bw; do
        [ -x "$tree/bin/$name" ] || die "no package provides $name"
    done
    ln -sf bash "$tree/bin/sh"
    for name in "${GUEST_LIBRARIES[@]}"; do
        for file in "$root"/lib/x86_64-linux-gnu/"$name" "$root"/usr/lib/x86_64-linux-gnu/"$name"; do
            if [ -e "$file" ]; then guest_library "$file"; guest_libraries_of "$file"; fi
        done
    done
    for file in "$root"/usr/lib/x86_64-linux-gnu/libibverbs/librxe-*.so; do
        cp -L "$file" "$tree/usr/lib/x86_64-linux-gnu/libibverbs/"
        guest_libraries_of "$file"
    done
    cp "$root/etc/libibverbs.d/rxe.driver" "$tree/etc/libibverbs.d/"
    for file in "$root"/{bin,usr/bin}/busybox; do if [ -e "$file" ]; then cp "$file" "$tree/bin/busybox"; fi; done
    # Do not overwrite existing programs.
    for name in $("$tree/bin/busybox" --list); do [ -e "$tree/bin/$name" ] || ln -s busybox "$tree/bin/$name"; done
    ls "$tree/usr/lib" >"$work/guest/libraries"

    # Kernel modules, in load order.
    base="$root"
    [ -d "$base/lib/modules/$release" ] || base="$root/usr"
    guest_kmod() { "$loader" --library-path "$libs" --argv0 "$1" "$tree/bin/kmod" "${@:2}"; }
    guest_kmod depmod -b "$base" "$release" 2>/dev/null || true
    for module in "${GUEST_MODULES[@]}" "${GUEST_MODULES_IF_ANY[@]}"; do
        if ! guest_kmod modprobe -d "$base" -S "$release" --show-depends "$module" >"$work/depends" 2>"$work/depends.err"; then
            case " ${GUEST_MODULES_IF_ANY[*]} " in *" $module "*) continue ;; esac
            cat "$work/depends.err" >&2
            die "Linux $release has no module $module"
        fi
        awk '$1 == "insmod" {print $2}' "$work/depends" >>"$work/order"
    done
    awk '!seen[$0]++' "$work/order" | while read -r file; do
        name="$(basename "$file")"
        name="${name%%.ko*}.ko"
        case "$file" in
            *.xz) xz -dc "$file" >"$tree/modules/$name" ;;
            *.zst) zstd -qdc "$file" >"$tree/modules/$name" ;;
            *) cp "$file" "$tree/modules/$name" ;;
        esac
        printf '%s\n' "$name" >>"$tree/modules/order"
    done

    printf 'root:x:0:0:root:/root:/bin/sh\n' >"$tree/etc/passwd"
    printf 'root:x:0:\n' >"$tree/etc/group"
    printf '127.0.0.1 localhost\n::1 localhost\n' >"$tree/etc/hosts"
    install -m 755 "$PARTS/init" "$tree/init"
    (cd "$tree" && find . | LC_ALL=C sort | "$tree/bin/busybox" cpio -o -H newc 2>/dev/null) >"$work/guest/initramfs"
    : >"$work/guest/in-use"
    mv -T "$work/guest" "$into"
    rm -rf "$work"
    BUILDING=""
}

# Sets GUEST to a built guest, and takes a shared lock on it (descriptor 5) against the cleanup below. Only one run at a
# time downloads and builds.
guest_ready() {
    mkdir -p "$STORE"
    exec 6>"$STORE/lock"
    flock -n 6 || { echo "another run is building the guest; waiting for it" >&2; flock 6; }
    # Remove leftovers of a killed build.
    rm -rf "$STORE"/build.*
    if [ "$REFRESH" = 1 ] || [ ! -d "$STORE/debs" ]; then guest_fetch; REFRESH=0; fi
    if [ ! -d "$STORE/guest-$(guest_key)" ]; then
        if [ "${#KERNEL[@]}" -gt 0 ] && ! has_rxe "${KERNEL[@]}"; then
            die "there is no module rdma_rxe in ${KERNEL[*]}; newer kernels are split into several packages (linux-base-*, linux-binary-*, linux-modules-*): pass each with --kernel"
        fi
        guest_build "$STORE/guest-$(guest_key)"
    fi
    GUEST="$STORE/guest-$(guest_key)"
    touch "$GUEST/in-use"
    exec 5<"$GUEST/in-use"
    flock -s 5
    # Remove other guests that have not been used for a week.
    find "$STORE" -maxdepth 2 -path "$STORE/guest-*/in-use" -mtime +7 | while read -r old; do
        if flock -n -x "$old" true; then rm -rf "$(dirname "$old")"; fi
    done
    exec 6>&-
}
