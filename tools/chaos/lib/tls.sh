# Secured clusters, for `--tls`. Sourced by `run`.
#
# h1 founds the cluster with its own CA, and every other node joins with the token in `$dir/join.token`.

# Prints the lines of a node's configuration that secure it, or that allow it to run without TLS.
security_settings() {
    if [ -n "$tls" ]; then echo "join_token_file = \"$dir/join.token\""; else echo 'insecure = true'; fi
}

# found_secured ARGUMENT..: founds the cluster with these options, and waits until it has grown to all founders.
found_secured() {
    in_net h1 timeout 90 "$bin/kvctl" cluster init --data-dir "$dir/h1/data" --credential-out "$dir/admin.credential" \
        --join-token-out "$dir/join.token" --join-uses 16 "$@" 3>&- || return 1
    export RINGKV_CREDENTIAL_FILE=$dir/admin.credential
    await 90 "the nodes to join" is_settled
}

# Begins a rotation of the CA during the faults. They may keep it from finishing.
rotate_during_faults() {
    sleep $((round_seed % seconds))
    if kvctl tls rotate --timeout 3s --timeout-ms 3000 >>"$dir/commands.log" 2>&1; then
        record "tls: the CA was rotated"
    else
        record "tls: the rotation has not finished"
    fi
}

rotate_once() { kvctl tls rotate --timeout 30s >"$dir/unsettled.txt" 2>&1; }

# Repins the credential that the loads use, and runs another rotation.
rotate_after_faults() {
    # Each repetition of the command would begin another rotation, so one attempt gets all the time.
    await 30 "the repinning" try_command tls repin "$dir/admin.credential" &&
        await 0 "the rotation of the CA" rotate_once
}

# renew_join_token: replaces the join token, which an eviction has revoked.
renew_join_token() {
    await "$(settle_seconds)" "a join token" try_command node token --join-token-out "$dir/join.token"
}

# check_locked_out HOST: checks that the directory of an evicted node cannot create an administrator.
check_locked_out() {
    ! try_command token recover --data-dir "$dir/h$1/data" || record "finding: the directory of h$1 has created a token"
}
