# A Docker engine, and the image of tools/packaging/Dockerfile.
#
# The Dockerfile is built unchanged, but from stand-ins for its base images: a minimal Debian, and the same with a
# `cargo` that only copies the lab's programs.

prepare_engines() {
    needs runc iptables dpkg-scanpackages
    cached base-image download_base_image
    cached engines download_engines
    copy_release_files "$lab/release"
    mkdir -p "$lab/laptop/tools" "$lab/.docker/cli-plugins"
    cp -r "$root"/tools/{packaging,monitoring} "$lab/laptop/tools"
    find "$cache/engines/root" -path '*/cli-plugins/*' -exec ln -s -t "$lab/.docker/cli-plugins" {} +
}

# start_docker [WRAPPER..]
start_docker() {
    daemon dockerd "$@" dockerd --data-root "$lab/docker"
    eventually "Docker runs" docker info
    tar -C "$cache/base-image" -c . |
        docker import --change 'ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin' - debian:bookworm-slim
}

# stand_in_for_rust bin|old-bin SOURCES: makes the next build of the Dockerfile in SOURCES use these programs.
stand_in_for_rust() {
    local image
    image=$(awk '$1 == "FROM" { print $2; exit }' "$2/tools/packaging/Dockerfile")
    docker build --quiet --tag "$image" --file - "$lab/$1" <<'EOF'
FROM debian:bookworm-slim
COPY kvnode kvctl kvproxy /programs/
RUN printf '#!/bin/sh\ninstall -D -t target/dist /programs/*\n' >/usr/bin/cargo && chmod +x /usr/bin/cargo
EOF
}

# The previous release gets a tag of its own, because the current files keep its version number until the next release.
build_old_image() {
    stand_in_for_rust old-bin "$lab/release"
    docker build --quiet --file "$lab/release/tools/packaging/Dockerfile" --tag ringkv:before "$lab/release"
}

# with_old_image FILE: prints a packaging file of the previous release, with the tag of `build_old_image`.
with_old_image() { sed 's/image: ringkv:.*/image: ringkv:before/' "$lab/release/tools/packaging/$1"; }

build_image() {
    stand_in_for_rust bin "$root"
    follow laptop 'docker build' 's/docker build/& --quiet/'
}
