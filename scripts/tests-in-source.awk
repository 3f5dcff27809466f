# Reads Rust files, and prints each test and each module of tests after the smallest program that has it:
#
#     behaviour layer::lease::an_expired_lease_can_be_taken_over
#     main stores::redis::
#
# `scripts/test NAME` chooses what to build by this. Tests that a macro makes appear only as their module.

FNR == 1 {
    tree = FILENAME ~ /^src\/bin\// ? "bin" : FILENAME ~ /^src\// ? "src" : FILENAME ~ /^tests\/heap\// ? "heap" : "tests"
    path = FILENAME
    sub(/^(src\/bin\/[a-z]*|src|tests\/heap|tests)\//, "", path)
    sub(/\.rs$/, "::", path)
    gsub(/\//, "::", path)
    inside[depth = 0] = path == "main::" || path == "lib::" ? "" : path
    is_gated = is_test = 0
}

{ indent = match($0, /[^ ]/) }

/^ *#\[cfg\(/ && !/cfg\((test|unix|not\(.*|(all\(test, )?feature = "(axum|memory|testing)"\)?)\)\]/ { is_gated = 1 }
/^ *#\[(tokio::)?test/ { is_test = 1 }
/^ *}$/ && depth > 0 && indent == indent_of[depth] { depth-- }

/^ *(pub(\([a-z]*\))? )?(mod|(async )?fn) [a-z0-9_]+/ {
    match($0, /(mod|fn) [a-z0-9_]+/)
    split(substr($0, RSTART, RLENGTH), item, " ")
    name = inside[depth] item[2] (item[1] == "mod" ? "::" : "")
    if (is_gated) gated[tree " " name] = 1
    if (is_test || (item[1] == "mod" && tree == "tests" && name !~ /^support::/)) found[tree " " name] = 1
    if (item[1] == "mod" && /\{$/) {
        inside[++depth] = name
        indent_of[depth] = indent
    }
    is_test = 0
}

# Any item ends the attributes before it.
/[;{]$/ { is_gated = 0 }

END {
    for (entry in found) {
        split(entry, part, " ")
        needs_more = entry in gated
        count = split(part[2], segment, "::")
        module = part[1] " "
        for (at = 1; at < count; at++) {
            module = module segment[at] "::"
            if (module in gated) needs_more = 1
        }
        if (part[1] == "heap") program = "heap"
        else if (part[1] == "tests") program = needs_more ? "main" : "behaviour"
        else if (part[2] ~ /interleavings::/) program = "interleavings"
        else program = needs_more || part[1] == "bin" ? "unit-full" : "unit"
        print program, part[2]
    }
}
