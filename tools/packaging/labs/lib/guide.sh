# Runs the code blocks of the guide, as its reader would.
#
# A step names a block by a piece of its text. The lab notes each block that it has used, so that a procedure which is
# added to a page fails the lab until a step follows it. A lab defines `page`, and `log_in HOST COMMAND..`.

# blocks PAGE: prints one JSON object for each code block, with its language, its text, and the reason why the test of
# the guide does not run it. The text of a `console` block has only the commands.
blocks() {
    jq --raw-input --slurp --compact-output '
        match("(?:<!-- not run: ([^\n]*) -->\\s*)?```(\\w+)\n(.*?)```"; "gp")
        | [.captures[].string] as [$reason, $language, $text]
        | ([$text | splits("\n") | select(startswith("$ "))[2:]] | join("\n")) as $commands
        | {reason: ($reason // ""), $language, text: (if $language == "console" then $commands else $text end)}
    ' "$root/docs/$1"
}

# block TEXT: prints the one block of `page` that contains a text.
block() {
    local found
    found=$(blocks "$page" | jq --slurp --arg text "$1" 'map(select(.text | contains($text)))')
    [ "$(jq length <<<"$found")" = 1 ] || fail "docs/$page must have exactly one block with '$1'"
    jq '.[0].text' <<<"$found" >>"$lab/followed"
    jq --raw-output '.[0].text' <<<"$found"
}

# on HOST WORD..: runs a command line in the reader's shell on a host. The words are joined, as by ssh.
on() {
    log_in "$1" bash -e -o pipefail -c "cd; touch .session; source .session; ${*:2}"
}

# follow HOST TEXT [EDIT]: runs the block that contains a text, after an optional edit by sed. The reader's shell keeps
# the exported variables and the functions.
follow() {
    local commands
    commands=$(block "$2" | sed "${3:-}")
    sed 's/^/$ /' <<<"$commands"
    # `bash -e` goes on after a failure within a list of `&&`, so the script checks the block's status.
    on "$1" "$commands
        [ \$? = 0 ]
        { export -p; declare -f; } >.session" </dev/null
}

# has_followed PAGE CONDITION: fails if the lab has left out a block that meets a condition of jq.
has_followed() {
    local texts
    texts=$(blocks "$1" | jq "select($2).text")
    [ -n "$texts" ] || fail "docs/$1 has no block with $2"
    ! grep -vxFf "$lab/followed" <<<"$texts" || fail "no step follows the blocks above, of docs/$1"
}

# copy_release_files FOLDER: copies the packaging files of the previous release from the git history.
copy_release_files() {
    mkdir -p "$1"
    git -C "$root" archive "$(cat "$old_bin/commit")" docs tools/{packaging,monitoring} LICENSE-{MIT,APACHE} |
        tar -x -C "$1"
}
