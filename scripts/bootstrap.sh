#!/bin/sh
# Creates .venv and installs the named groups. Returns quickly when nothing has changed.
#
#   scripts/bootstrap.sh [GROUP...]
#
# Python packages. Installing one group never removes another.
#
#   runtime     only Tidegate and its dependencies
#   demo-cluster
#               also the database drivers that `make demo-cluster` needs
#   test        also what `make test` and `make test-core` need
#   dev         all other tools too; the default if none of these is named
#   job-queues  the peers of the benchmark job_queues, which dev does not include
#   bus-peers   likewise, those of bus_peers
#
# The manual's tools have an environment of their own, because nothing else needs them.
#
#   docs        .venv/docs, with Sphinx; if it is the only group, .venv gets nothing
#
# Other programs:
#
#   compiler    GCC 14 or later, for C23, and Python's headers; makes the optional C extension required
#   browser     Chromium, or an installed Chrome
#   firefox     Firefox ESR
#   webkit      WebKitGTK's WebDriver, and Xvfb for its display
#   curl        curl
#   databases   PostgreSQL and Redis, with their clients
#   sqlite      the sqlite3 command
#   backends    MariaDB and PgBouncer
#   mysql       MySQL 8 from conda-forge, installed into .tools with micromamba, mamba or conda
#   postgres18  PostgreSQL 18, installed like mysql
#   nats        nats-server 2.12 or later from the PATH, otherwise from conda-forge or built with Go
#   nats-cli    the nats command from the PATH, otherwise built into .tools with Go
#   promtool    Prometheus's rule checker
#   nginx       nginx
#   proxies     nginx and Caddy
#   uwsgi       uWSGI, compiled into .venv as a Python module
#   node        Node 26 or later from the PATH, otherwise from conda-forge, linked into .venv
#   npm         node, and the npm packages pinned in js/ and tests/interop/
#   bench       taskset, wrk, and where available iproute2 and nginx with nchan
#   centrifugo  Centrifugo, built into .tools with Go
#   windows     Wine, and conda-forge's Windows CPython with Tidegate, as .venv/windows/run-python;
#               needs x86-64 Debian, and a Windows build of Python 3.15 on conda-forge
#
# On Debian and Ubuntu, apt installs missing system packages. Without apt or root, the script names
# them and exits with 1. pip, uv and npm use their own index, proxy and certificate settings.
#
#   PYTHON=/path/to/python3   the interpreter for .venv (CPython >= 3.15)
#   TIDEGATE_NO_APT=1         report missing system packages without installing them
set -eu
cd "$(dirname "$0")/.."

VENV=.venv
LOCK=requirements/dev.txt
DOCS_VENV=$VENV/docs
WINDOWS_DIR=$VENV/windows
WINDOWS_PYTHON_VERSION=3.15
UV_VERSION=0.14.1
WINE=/usr/lib/wine/wine64
STAMPS=$VENV/.tidegate-stamps # a file with the fingerprint for each installed group
NATS_MODULE=github.com/nats-io/nats-server/v2@v2.15.4
NATS_CLI_MODULE=github.com/nats-io/natscli/nats@v0.5.1
CENTRIFUGO_MODULE=github.com/centrifugal/centrifugo/v6@v6.9.1
C_PART=src/tidegate/stream/engine/_writes
NPM_STAMP=node_modules/.tidegate-stamp

say() { printf 'bootstrap: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# --- system packages ---------------------------------------------------------------------------

MISSING= # a line for each program that could not be installed
NO_APT=${TIDEGATE_NO_APT:-} # also set once sudo has failed, so that it does not ask again

note_missing() { # DESCRIPTION
    MISSING="$MISSING
  $*"
}

exit_if_missing() {
    [ -z "$MISSING" ] && return 0
    say "missing:$MISSING"
    die "install these and run this again. \`make test-core\` tests the three systems with Python alone."
}

can_apt() {
    [ -z "$NO_APT" ] && [ -r /etc/debian_version ] && command -v apt-get >/dev/null 2>&1
}

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    else
        command -v sudo >/dev/null 2>&1 && sudo "$@"
    fi
}

apt_lists_empty() {
    [ -z "$(find /var/lib/apt/lists -maxdepth 1 -type f -name '*_Packages*' 2>/dev/null | head -n 1)" ]
}

apt_get_install() { # PACKAGE...
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@" >&2
}

apt_install() { # PACKAGE...: fails if apt is unavailable, or cannot install them
    can_apt || return 1
    say "installing by apt: $*"
    if ! as_root true; then
        say "apt needs root, and sudo is missing or has refused"
        NO_APT=1
        return 1
    fi
    if ! apt_lists_empty && apt_get_install "$@"; then
        return 0
    fi
    # The lists are missing, or may be older than the mirror.
    as_root apt-get update -q >&2 && apt_get_install "$@"
}

need_browser() {
    if [ -n "${TIDEGATE_CHROMIUM:-}" ]; then
        [ -x "$TIDEGATE_CHROMIUM" ] || die "TIDEGATE_CHROMIUM=$TIDEGATE_CHROMIUM is not executable"
        return 0
    fi
    command -v chromium-headless-shell >/dev/null 2>&1 && return 0
    # The headless shell needs half the CPU, but that is no reason to ask for a password.
    [ "$(id -u)" != 0 ] && scripts/find_browser.sh >/dev/null && return 0
    # Ubuntu's Chromium is a snap, which a container cannot run.
    if ! grep -qi '^ID=ubuntu' /etc/os-release 2>/dev/null; then
        apt_install chromium-headless-shell && return 0
    fi
    scripts/find_browser.sh >/dev/null ||
        note_missing "Chromium or Chrome; if you have one, set TIDEGATE_CHROMIUM to its program"
}

need_firefox() {
    command -v firefox-esr >/dev/null 2>&1 && return 0
    command -v firefox >/dev/null 2>&1 && return 0
    apt_install firefox-esr || note_missing Firefox
}

need_webkit() {
    command -v WebKitWebDriver >/dev/null 2>&1 || apt_install webkit2gtk-driver ||
        note_missing "WebKitWebDriver (Debian: webkit2gtk-driver)"
    command -v xvfb-run >/dev/null 2>&1 && command -v xauth >/dev/null 2>&1 && return 0
    apt_install xvfb xauth || note_missing "xvfb-run and xauth (Debian: xvfb, xauth)"
}

need_compiler() {
    command -v gcc >/dev/null 2>&1 || apt_install gcc libc6-dev || true # reported below
    gcc -std=c23 -E -x c /dev/null >/dev/null 2>&1 || note_missing "gcc 14 or later, for C23"
}

need_curl() {
    command -v curl >/dev/null 2>&1 && return 0
    apt_install curl || note_missing curl
}

need_sqlite() {
    command -v sqlite3 >/dev/null 2>&1 && return 0
    apt_install sqlite3 || note_missing sqlite3
}

server_found() { # PROGRAM
    # Debian keeps server programs off an ordinary user's PATH.
    for directory in /usr/sbin /usr/lib/postgresql/*/bin; do
        [ -x "$directory/$1" ] && return 0
    done
    command -v "$1" >/dev/null 2>&1
}

need_servers() { # PROGRAM:PACKAGE...
    wanted=
    for server in "$@"; do
        server_found "${server%:*}" || wanted="$wanted ${server#*:}"
    done
    [ -z "$wanted" ] && return 0
    can_apt && say "apt may start these as system services, which the tests do not use:$wanted"
    # shellcheck disable=SC2086 # a list of words
    apt_install $wanted && return 0
    for package in $wanted; do
        note_missing "$package"
    done
}

find_conda() { command -v micromamba || command -v mamba || command -v conda; }

conda_install() { # FOLDER PACKAGE
    say "installing $2 from conda-forge into .tools/$1"
    "$(find_conda)" create -q -y -p "$(pwd -P)/.tools/$1" --override-channels -c conda-forge "$2" >&2
}

nats_recent() { # PROGRAM
    "$1" --version 2>/dev/null | grep -Eq 'v(2\.(1[2-9]|[2-9][0-9])|[3-9])\.'
}

# Debian 12's package is too old.
need_nats() {
    nats_recent .tools/nats-server && return 0
    rm -f .tools/nats-server # the tests would prefer it to the one on the PATH
    nats_recent nats-server && return 0
    if find_conda >/dev/null; then
        if conda_install nats 'nats-server>=2.12' && nats_recent .tools/nats/bin/nats-server; then
            ln -s nats/bin/nats-server .tools/nats-server
            return 0
        fi
        say "conda-forge did not provide nats-server 2.12 or later; trying Go"
    fi
    command -v go >/dev/null 2>&1 ||
        die "missing: nats-server 2.12 or later; put it on the PATH, or install micromamba or Go 1.27"
    say "building $NATS_MODULE into .tools"
    CGO_ENABLED=0 GOBIN="$(pwd -P)/.tools" go install "$NATS_MODULE" >&2 ||
        die "go could not build nats-server (see above)"
}

need_nats_cli() {
    [ -x .tools/nats-cli/nats ] && return 0
    command -v nats >/dev/null 2>&1 && return 0
    command -v go >/dev/null 2>&1 || die "missing: the nats command; put it on the PATH, or install Go 1.27"
    say "building $NATS_CLI_MODULE into .tools/nats-cli" # .tools/nats may be conda's folder
    CGO_ENABLED=0 GOBIN="$(pwd -P)/.tools/nats-cli" go install "$NATS_CLI_MODULE" >&2 ||
        die "go could not build the nats command (see above)"
}

# Debian packages only MariaDB.
need_mysql() {
    [ -x .tools/mysql/bin/mysqld ] && return 0
    find_conda >/dev/null ||
        die "missing: MySQL 8; install micromamba, or link its mysqld as .tools/mysql/bin/mysqld"
    conda_install mysql mysql-server=8.4 || die "conda could not install mysql-server (see above)"
}

# Write capture uses RETURNING OLD from this version on.
need_postgres18() {
    [ -x .tools/postgres18/bin/initdb ] && return 0
    find_conda >/dev/null ||
        die "missing: PostgreSQL 18; install micromamba, or link its bin directory as .tools/postgres18/bin"
    conda_install postgres18 postgresql=18 || die "conda could not install postgresql (see above)"
}

need_centrifugo() {
    [ -x .tools/centrifugo ] && return 0
    command -v go >/dev/null 2>&1 || die "missing: Centrifugo; install Go to build it, or link it as .tools/centrifugo"
    say "building $CENTRIFUGO_MODULE into .tools"
    CGO_ENABLED=0 GOBIN="$(pwd -P)/.tools" go install "$CENTRIFUGO_MODULE" >&2 ||
        die "go could not build Centrifugo (see above)"
}

# nchan is only a comparison, so the benchmarks also run without it.
need_bench() {
    need_servers wrk:wrk
    wanted=
    command -v taskset >/dev/null 2>&1 || wanted=util-linux
    command -v ip >/dev/null 2>&1 || wanted="$wanted iproute2"
    [ -e /usr/lib/nginx/modules/ngx_nchan_module.so ] || wanted="$wanted libnginx-mod-nchan"
    [ -z "$wanted" ] && return 0
    if can_apt; then
        case "$wanted" in
            *nchan*) say "the package of nginx may start it as a service, which is not needed here" ;;
        esac
        # shellcheck disable=SC2086 # a list of words
        apt_install $wanted || true # reported below
    fi
    command -v taskset >/dev/null 2>&1 || note_missing "taskset (util-linux)"
    command -v ip >/dev/null 2>&1 || say "missing: ip (iproute2); the machine's own loopback will be measured"
    [ -e /usr/lib/nginx/modules/ngx_nchan_module.so ] || say "missing: nginx with nchan; it will not be measured"
}

# --- Python ------------------------------------------------------------------------------------

# A name on the PATH is not enough: a version manager's shim may be there and still not start.
recent() { # INTERPRETER: is it CPython >= 3.15, and does it run?
    "$1" -I -c 'import sys; sys.exit(sys.version_info < (3, 15) or sys.implementation.name != "cpython")' \
        >/dev/null 2>&1
}

makes_venvs() { "$1" -I -c 'import ensurepip, venv' >/dev/null 2>&1; }

find_python() { # TEST: prints the first interpreter that passes
    for candidate in python3 python3.15 /usr/bin/python3 /usr/local/bin/python3; do
        if recent "$candidate" && "$1" "$candidate"; then
            "$candidate" -I -c 'import sys; print(sys.executable)'
            return 0
        fi
    done
    return 1
}

choose_python() { # sets PY
    if [ -n "${PYTHON:-}" ]; then
        recent "$PYTHON" || die "PYTHON=$PYTHON is not a CPython >= 3.15"
        PY=$PYTHON
        makes_venvs "$PY" && return 0
    else
        PY=$(find_python makes_venvs) && return 0
        PY=$(find_python true) || PY=
    fi
    if can_apt; then
        # Debian packages ensurepip separately. The unversioned package also installs python3.
        case "$PY" in
            "" | /usr/bin/python3 | /usr/bin/python3.*)
                package=python3-venv
                [ -z "$PY" ] || package=$("$PY" -I -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')
                apt_install "$package" || true # reported below
                ;;
        esac
        if [ -n "${PYTHON:-}" ]; then
            makes_venvs "$PY" && return 0
        else
            PY=$(find_python makes_venvs) && return 0
        fi
    fi
    if [ -n "${PY:-}" ]; then
        die "missing: the modules venv and ensurepip of $PY (Debian: python3-venv); install them and run this again"
    fi
    die "missing: CPython >= 3.15; install one, or set PYTHON to one that is not on the PATH"
}

fingerprint() { # what .venv depends on; a moved checkout needs a new editable install too
    {
        pwd -P
        "$VENV/bin/python" -I -c 'import sys; print(sys.version)'
        cat pyproject.toml setup.py "$C_PART.c" "$LOCK" scripts/bootstrap.sh
    } | cksum
}

compiled() { # also true if the extension is not required
    [ -z "$COMPILER" ] || "$VENV/bin/python" -I -c 'import importlib.machinery, os, sys
sys.exit(not any(os.path.exists(sys.argv[1] + s) for s in importlib.machinery.EXTENSION_SUFFIXES))' "$C_PART"
}

installed() { # GROUP
    [ -r "$STAMPS/$1" ] && recent "$VENV/bin/python" && [ "$(cat "$STAMPS/$1")" = "$(fingerprint)" ]
}

fresh() {
    for group in $PYTHON_GROUPS; do
        installed "$group" && continue
        case "$group" in job-queues | bus-peers) return 1 ;; esac
        installed dev || return 1 # dev includes the other groups
    done
    compiled
}

has_headers() {
    "$VENV/bin/python" -I -c 'import os, sys, sysconfig
sys.exit(not os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h")))'
}

need_headers() {
    has_headers && return 0
    base=$("$VENV/bin/python" -I -c 'import os, sys; print(os.path.realpath(sys.executable))')
    case "$base" in
        /usr/bin/python3.*) apt_install "${base#/usr/bin/}-dev" || true ;;
    esac
    has_headers || note_missing "Python.h of $base (Debian: python3-dev)"
    exit_if_missing
}

venv_usable() { # it runs and was created at this path; its scripts have absolute shebangs
    recent "$VENV/bin/python" && "$VENV/bin/python" -I -m pip --version >/dev/null 2>&1 &&
        head -n 1 "$VENV/bin/pip" | grep -qF "$(pwd -P)/$VENV/"
}

install_python_side() {
    if ! venv_usable; then
        choose_python
        say "making $VENV with $PY ($("$PY" -I -c 'import platform; print(platform.python_version())'))"
        "$PY" -I -m venv --clear "$VENV" || die "$PY could not make $VENV"
    fi
    [ -z "$COMPILER" ] || need_headers
    say "installing into $VENV:$PYTHON_GROUPS"
    set --
    if ! installed runtime || ! compiled; then
        rm -rf "$STAMPS" "$C_PART".*.so
        set -- -e '.[all]'
    fi
    for group in $PYTHON_GROUPS; do
        [ "$group" = runtime ] || set -- "$@" --group "$group"
    done
    pip="$VENV/bin/python -m pip --disable-pip-version-check --no-input install -q --no-compile -c $LOCK"
    case "$*" in *--group*) set -- "$@" pip ;; esac # the pinned version
    $pip "$@" || die "pip could not install (see above)"
    case "$PYTHON_GROUPS" in
        *dev*) $pip --no-deps --ignore-requires-python --group ag-ui-langgraph || die "pip could not install (see above)" ;;
    esac
    # Compiling takes longer than installing, so the smaller groups leave it to the first import.
    # Like pip, ignore the templates and samples that are not valid Python.
    case "$PYTHON_GROUPS" in *dev*) "$VENV/bin/python" -I -m compileall -qq -j 0 "$VENV/lib" >/dev/null 2>&1 || true ;; esac
    compiled || die "$C_PART.c could not be compiled; $VENV/bin/python -m pip install -v -e . says why"
    mkdir -p "$STAMPS"
    for group in runtime $PYTHON_GROUPS; do
        fingerprint >"$STAMPS/$group"
    done
    say "ready"
}

# The uwsgi program links libpython, which some builds of Python lack. The module does not.
install_uwsgi() {
    say "compiling uWSGI into $VENV"
    need_compiler
    exit_if_missing
    need_headers
    pip="$VENV/bin/python -m pip --disable-pip-version-check --no-input -q"
    folder=$VENV/uwsgi-source
    rm -rf "$folder"
    $pip download --no-deps --no-binary uwsgi --dest "$folder" --group uwsgi ||
        die "pip could not download uWSGI (see above)"
    tar -xzf "$folder"/*.tar.gz -C "$folder" --strip-components=1
    cp "$folder/setup.pyuwsgi.py" "$folder/setup.py"
    $pip install "./$folder" || die "pip could not build uWSGI (see above)"
    rm -rf "$folder"
    # At a reload, uWSGI would otherwise start the interpreter outside of the environment.
    programs=$(pwd -P)/$VENV/bin
    printf '#!/bin/sh\nexec "%s/pyuwsgi" --binary-path "%s/python" "$@"\n' "$programs" "$programs" >"$programs/uwsgi"
    chmod +x "$programs/uwsgi"
}

uwsgi_fresh() { [ -z "$UWSGI" ] || [ -x "$VENV/bin/uwsgi" ]; }

# --- Windows CPython under Wine ----------------------------------------------------------------

create_windows_python() { # [OPTION...]
    "$(find_conda)" create -q -y -p "$(pwd -P)/$WINDOWS_DIR/python" --platform win-64 --override-channels -c conda-forge \
        "$@" "python=$WINDOWS_PYTHON_VERSION"
}

need_wine() {
    [ "$(uname -sm)" = "Linux x86_64" ] || die "the group windows needs Linux on x86-64"
    find_conda >/dev/null || die "missing: micromamba, which installs Windows CPython"
    [ -x "$WINDOWS_DIR/run-python" ] || create_windows_python --dry-run >/dev/null 2>&1 ||
        die "missing: CPython $WINDOWS_PYTHON_VERSION for Windows, which conda-forge did not provide; the Windows tests cannot run"
    [ -x "$WINE" ] || apt_install wine64 || note_missing "$WINE (Debian: wine64)"
    command -v ld >/dev/null 2>&1 || apt_install binutils || note_missing "ld (binutils)"
}

windows_fresh() { [ -z "$WINDOWS" ] || { [ -x "$WINDOWS_DIR/run-python" ] && installed windows; }; }

work_around_wine8() { # PYTHON_FOLDER
    # Wheels written in Rust import ProcessPrng, which Wine 8 lacks. Forward it to RtlGenRandom.
    printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$1/prng.def"
    ld -m i386pep --shared -e 0 -o "$1/bcryptprimitives.dll" "$1/prng.def"
    # It also crashes in platform.uname's WMI query, and rejects three socket options that Windows has.
    rm -f "$1/DLLs/_wmi.pyd"
    echo 'import _socket as s; del s.TCP_KEEPIDLE, s.TCP_KEEPINTVL, s.TCP_KEEPCNT' >"$1/Lib/sitecustomize.py"
    # If two threads send on one socket at once, it reports a full buffer. Ctrl-C's wakeup can do that.
    cat >>"$1/Lib/sitecustomize.py" <<END
import functools, signal
signal.set_wakeup_fd = functools.partial(signal.set_wakeup_fd, warn_on_full_buffer=False)
END
}

install_windows() {
    say "installing Windows CPython $WINDOWS_PYTHON_VERSION from conda-forge into $WINDOWS_DIR"
    folder=$(pwd -P)/$WINDOWS_DIR
    packages=$folder/python/Lib/site-packages
    rm -rf "$folder" "$STAMPS/windows"
    create_windows_python >&2 || die "conda could not install python (see above)"
    rm -rf "$folder/python/lib" # laid out for Linux, and Wine would take it for Lib
    work_around_wine8 "$folder/python"

    # Unlike pip, uv evaluates the requirements' markers for another platform.
    "$VENV/bin/python" -m pip --disable-pip-version-check --no-input install -q --target "$folder/uv" "uv==$UV_VERSION" ||
        die "pip could not install uv (see above)"
    "$folder/uv/bin/uv" pip install -q --python "$VENV/bin/python" --target "$packages" \
        --python-platform windows --python-version "$WINDOWS_PYTHON_VERSION" \
        -c "$LOCK" -r pyproject.toml --all-extras flask-sqlalchemy 'psycopg[binary]' ||
        die "uv could not install the packages for Windows (see above)"
    echo "Z:$(pwd -P)/src" >"$packages/tidegate.pth"

    # The overrides keep Wine from downloading Mono and Gecko, and from adding menus or a debugger.
    cat >"$folder/run" <<END
#!/bin/sh
export WINEPREFIX="$folder/wine" WINEDEBUG=-all LC_ALL=C.UTF-8
export WINEDLLOVERRIDES='mscoree=;mshtml=;winemenubuilder.exe=;winedbg.exe='
unset PYTHONDONTWRITEBYTECODE
exec $WINE "\$@"
END
    printf '#!/bin/sh\nexec "%s/run" "%s/python/python.exe" "$@"\n' "$folder" "$folder" >"$folder/run-python"
    chmod +x "$folder/run" "$folder/run-python"
    # Wine's server outlives the command, so it must not inherit the bootstrap's lock.
    "$folder/run" winecfg -v win10 </dev/null >&2 9>&- || die "Wine could not create $folder/wine"
    fingerprint >"$STAMPS/windows"
}

# --- the manual --------------------------------------------------------------------------------

docs_fingerprint() {
    {
        pwd -P
        cat pyproject.toml "$LOCK" scripts/bootstrap.sh
    } | cksum
}

docs_fresh() {
    [ -z "$DOCS" ] || { recent "$DOCS_VENV/bin/python" && [ -r "$DOCS_VENV/.tidegate-stamp" ] &&
        [ "$(cat "$DOCS_VENV/.tidegate-stamp")" = "$(docs_fingerprint)" ]; }
}

install_docs() {
    choose_python
    say "making $DOCS_VENV with $PY"
    "$PY" -I -m venv --clear "$DOCS_VENV" || die "$PY could not make $DOCS_VENV"
    pip="$DOCS_VENV/bin/python -m pip --disable-pip-version-check --no-input install -q --no-compile -c $LOCK"
    $pip pip --group docs || die "pip could not install the group docs (see above)"
    docs_fingerprint >"$DOCS_VENV/.tidegate-stamp"
}

# --- JavaScript clients ------------------------------------------------------------------------

node_recent() { # PROGRAM
    "$1" -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' >/dev/null 2>&1
}

node_fresh() { [ -z "$NODE" ] || { node_recent "$VENV/bin/node" && [ -x "$VENV/bin/npm" ]; }; }

link_node() {
    if node_recent node && command -v npm >/dev/null 2>&1; then
        # A version manager's shim may not start in the tests' environments.
        ln -sf "$(node -p process.execPath)" "$VENV/bin/node"
        ln -sf "$(command -v npm)" "$VENV/bin/npm"
        return 0
    fi
    if ! node_recent .tools/node/bin/node; then
        find_conda >/dev/null || die "missing: Node 26 or later, with npm; put it on the PATH, or install micromamba"
        conda_install node 'nodejs>=26' || die "conda could not install nodejs (see above)"
    fi
    ln -sf "$(pwd -P)/.tools/node/bin/node" "$(pwd -P)/.tools/node/bin/npm" "$VENV/bin/"
}

npm_fingerprint() {
    cat "$1/package.json" "$1/package-lock.json" | cksum
}

npm_fresh() {
    [ -z "$NPM" ] || { [ -r "$1/$NPM_STAMP" ] && [ "$(cat "$1/$NPM_STAMP")" = "$(npm_fingerprint "$1")" ]; }
}

install_npm() {
    say "installing the pinned packages of $1"
    PATH="$(pwd -P)/$VENV/bin:$PATH" npm ci --prefix "$1" --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error >&2 ||
        die "npm could not install the packages of $1 (see above)"
    npm_fingerprint "$1" >"$1/$NPM_STAMP.new"
    mv "$1/$NPM_STAMP.new" "$1/$NPM_STAMP"
}

# --- main --------------------------------------------------------------------------------------

COMPILER=
DOCS=
NODE=
NPM=
UWSGI=
WINDOWS=
PYTHON_GROUPS=
for need in "$@"; do
    case "$need" in
        runtime | demo-cluster | test | dev | job-queues | bus-peers) PYTHON_GROUPS="$PYTHON_GROUPS $need" ;;
        docs) DOCS=1 ;;
        compiler)
            # Other platforms do not build the extension.
            if [ "$(uname -s)" = Linux ]; then
                need_compiler
                COMPILER=1
            fi
            ;;
        browser) need_browser ;;
        firefox) need_firefox ;;
        webkit) need_webkit ;;
        curl) need_curl ;;
        databases) need_servers initdb:postgresql redis-server:redis-server ;;
        sqlite) need_sqlite ;;
        backends) need_servers mariadbd:mariadb-server pgbouncer:pgbouncer ;;
        mysql) need_mysql ;;
        postgres18) need_postgres18 ;;
        nats) need_nats ;;
        nats-cli) need_nats_cli ;;
        promtool) need_servers promtool:prometheus ;;
        nginx) need_servers nginx:nginx ;;
        proxies) need_servers nginx:nginx caddy:caddy ;;
        uwsgi) UWSGI=1 ;;
        node) NODE=1 ;;
        npm)
            NODE=1
            NPM=1
            ;;
        bench) need_bench ;;
        centrifugo) need_centrifugo ;;
        windows)
            need_wine
            WINDOWS=1
            ;;
        *) die "unknown group: $need" ;;
    esac
done
exit_if_missing
[ "$*" = docs ] || : "${PYTHON_GROUPS:= dev}"

fresh && uwsgi_fresh && node_fresh && windows_fresh && docs_fresh &&
    npm_fresh js && npm_fresh tests/interop && exit 0
if command -v flock >/dev/null 2>&1; then
    exec 9>.bootstrap.lock
    flock -w 900 9 || die "another bootstrap has held .bootstrap.lock for 15 minutes"
fi
fresh || install_python_side
uwsgi_fresh || install_uwsgi
node_fresh || link_node
windows_fresh || install_windows
docs_fresh || install_docs
for folder in js tests/interop; do
    npm_fresh "$folder" || install_npm "$folder"
done
