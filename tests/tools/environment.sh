# shellcheck shell=bash
# The folders, search path and functions that the test scripts share.

repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")
tools=$target/tools
# Scripts that start the unpacked programs. Python looks for its library relative to this folder.
launchers=$tools/debian/usr/launchers
[[ $PATH = *"$launchers"* ]] || export PATH=$PATH:/usr/sbin:/sbin:$launchers
if [ -d "$tools/dpdk" ] && [[ ${PKG_CONFIG_PATH:-} != *"$tools"* ]]; then
  export PKG_CONFIG_PATH=${PKG_CONFIG_PATH:+$PKG_CONFIG_PATH:}$tools/dpdk/pkgconfig
fi
: "${VELO_SKIPS:=/dev/null}"

skip() { echo "SKIP: $*" | tee -a "$VELO_SKIPS"; }

# Holds a lock until this shell ends.
lock() { # name
  mkdir -p "$tools"
  exec 9> "$tools/$1.lock"
  flock 9
}

# Runs a program of apt with package lists in the build directory, which every user can update.
own_apt() { # get|cache, argument…
  mkdir -p "$tools"/apt/{lists,archives}/partial
  LC_ALL=C "apt-$1" -q -o "Dir::State::lists=$tools/apt/lists" -o "Dir::Cache=$tools/apt" \
    -o Dir::Cache::pkgcache=packages.bin -o "APT::Sandbox::User=$(id -un)" -o Acquire::Retries=3 \
    -o APT::Install-Recommends=false "${@:2}"
}

# Prints cargo's arguments for all crates, with the plugins whose libraries are installed. Every build uses
# them: `-p` or other features would compile the dependencies again, and replace a plugin with an empty one.
workspace() {
  local features=
  if has_dpdk; then features+=velo-fabric-dpdk/libdpdk,; fi
  if has_libfabric; then features+=velo-fabric-libfabric/libfabric,; fi
  if has_rdma; then features+=velo-fabric-rdma/libibverbs,; fi
  echo --workspace --features="${features%,}"
}

has_hwloc() { pkg-config --exists 'hwloc >= 2.0' 2> /dev/null; }
has_dpdk() { pkg-config --exists 'libdpdk >= 22.11' 2> /dev/null; }
has_libfabric() { pkg-config --exists 'libfabric >= 1.17' 2> /dev/null; }
has_rdma() { pkg-config --exists libibverbs librdmacm 2> /dev/null && compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' > /dev/null; }
