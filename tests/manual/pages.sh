# shellcheck shell=bash
# Functions for the scripts that run the commands of README.md and docs/. The scripts load this file in the top folder of the repository.

. tests/tools/environment.sh
# In the order in which tests/manual/commands runs them. A page may use what earlier ones have stored.
pages=(docs/{tutorial,installation}.md README.md docs/reference/api.md docs/operation/{upgrades,backup,fabrics}.md docs/reference/files.md
  docs/guides/{huggingface,models,mount}.md docs/operation/{monitoring,slow-transfers,cluster}.md)
for page in docs/*.md docs/*/*.md; do [[ " ${pages[*]} " = *" $page "* ]] || pages+=("$page"); done
# Their commands are checked, but tests/manual/commands does not run them.
other_pages=(CHANGELOG.md deploy/README.md control/python/README.md)
# No program asks a cloud for credentials.
no_cloud=(AWS_EC2_METADATA_DISABLED=true AWS_ACCESS_KEY_ID=none AWS_SECRET_ACCESS_KEY=none)
export "${no_cloud[@]}"

fail() { echo "FAILED: $*" >&2; exit 1; }

# Succeeds if all programs are installed. Reports a skip otherwise.
has() { # what needs them, program…
  local what=$1 program
  shift
  for program; do type -P "$program" > /dev/null || { skip "$what: $program is missing"; return 1; }; done
}

# Repeats a command until it succeeds.
await() { # seconds, command…
  local until=$((SECONDS + $1))
  shift
  until "$@" > /dev/null 2>&1; do [ $SECONDS -lt $until ] || return 1; sleep 0.3; done
}

# Repeats a command until it succeeds, while a process runs. Shows the log of that process otherwise.
await_from() { # process, log, seconds, command…
  local process=$1 log=$2 until=$((SECONDS + $3))
  shift 3
  until "$@" > /dev/null 2>&1; do
    if ! kill -0 "$process" 2> /dev/null || [ $SECONDS -ge $until ]; then
      # The result may have come just before the process ended.
      ! "$@" > /dev/null 2>&1 || return 0
      tail -30 "$log" >&2
      fail "no success: $*"
    fi
    sleep 0.3
  done
}

# Prints the blocks of a page in one language. The first line of each is its marker, the word after the language. NUL ends each block.
blocks() { # page language
  awk -v language="$2" '
    /^ *```/ && code { printf "%c", 0; code = 0; next }
    /^ *```/ && !other { sub(/^ *```/, ""); split($0, word, " "); if (word[1] == language) { code = 1; print word[2] } else other = 1; next }
    /^ *```/ { other = 0; next }
    code { sub(/^   /, ""); print }' "$repository/$1"
}

# Prints each command of the blocks with this marker once.
marked() { # marker
  local page block
  for page in "${pages[@]}" "${other_pages[@]}"; do
    while IFS= read -r -d '' block; do
      [ "${block%%$'\n'*}" != "$1" ] || printf '%s' "${block#*$'\n'}"
    done < <(blocks "$page" sh)
  done | sort -u
}

# Sets $written to the one command that begins with these words, in the blocks that are marked with $script. Replaces its placeholders.
# tests/readme looks for the calls of this function, so the beginning must stand in single quotes.
documented() { # beginning, PLACEHOLDER=VALUE…
  local pair
  written=$(marked "${script:?}" | awk -v beginning="$1" 'index($0, beginning) == 1')
  [[ -n $written && $written != *$'\n'* ]] || fail "the blocks of $script must have exactly one command that begins with: $1"
  for pair in "${@:2}"; do
    [[ $written = *"${pair%%=*}"* ]] || fail "there is no ${pair%%=*} in: $written"
    written=${written//"${pair%%=*}"/"${pair#*=}"}
  done
  echo "\$ $written"
}

# Writes ca.crt, and server.crt and server.key for a host name, into a folder.
certificate() { # folder, host name
  local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2)
  "${new[@]}" -subj /CN=tests -keyout "$1/ca.key" -out "$1/ca.crt" 2> /dev/null
  "${new[@]}" -subj "/CN=$2" -CA "$1/ca.crt" -CAkey "$1/ca.key" -addext "subjectAltName=DNS:$2" -addext basicConstraints=CA:FALSE \
    -keyout "$1/server.key" -out "$1/server.crt" 2> /dev/null
}
