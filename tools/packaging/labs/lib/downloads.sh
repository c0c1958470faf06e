# The downloads of the labs, which are kept in target/labs/cache. No lab needs an image registry.

# cached NAME COMMAND..: unless the cache has the folder NAME, lets `COMMAND.. FOLDER` create it.
cached() (
    local folder=$cache/$1
    exec {lock}>"$folder.lock"
    flock "$lock"
    [ ! -e "$folder.done" ] || return 0
    echo "== downloading $1"
    rm -rf --one-file-system "$folder"
    "${@:2}" "$folder"
    touch "$folder.done"
)

# bootstrap SUITE FOLDER OPTION..: installs a minimal Debian in a folder, with the machine's settings for apt.
bootstrap() {
    local settings
    settings=$(apt-config dump Acquire)
    unshare --mount mmdebstrap --quiet --aptopt="$settings" "${@:3}" "$1" "$2"
}

# download_host FOLDER: the root file system of a machine with systemd and sshd.
download_host() {
    bootstrap bookworm "$1" --variant=apt --include=systemd,systemd-sysv,dbus,sudo,adduser,openssh-server,jq
}

# download_base_image FOLDER: stands in for debian:bookworm-slim. Its apt has a local copy of what the Dockerfile needs.
download_base_image() {
    bootstrap bookworm "$1" --variant=apt --customize-hook='mkdir "$1/packages"' \
        --customize-hook='chroot "$1" sh -c "cd /packages && apt-get download ca-certificates openssl libssl3"'
    env -C "$1/packages" dpkg-scanpackages . >"$1/packages/Packages"
    echo 'deb [trusted=yes] file:/packages ./' >"$1/etc/apt/sources.list"
    rm -rf "$1"/usr/share/{doc,man,info,locale}
}

# download_engines FOLDER: Docker, containerd, etcd and the CNI plugins of Debian 13, which also run on Debian 12.
download_engines() {
    local packages=docker.io,docker-cli,docker-buildx,docker-compose,containerd,etcd-server,containernetworking-plugins
    mkdir -p "$1/bin"
    bootstrap trixie "$1/root" --variant=extract --include="$packages"
    ln -sr "$1/root"/usr/{bin,sbin}/{docker,containerd,ctr,etcd}* "$1/bin"
    find "$1/bin" -xtype l -delete
}

# download_kubernetes FOLDER: the programs of Kubernetes, and CoreDNS.
download_kubernetes() {
    needs micromamba
    micromamba create -q -y -p "$1" -c conda-forge kubernetes-{server,node,client}=1.34 coredns >/dev/null
}
