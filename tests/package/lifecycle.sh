#!/usr/bin/env bash
# Installs, starts, upgrades and removes the Debian package, and then installs the archive.
# sandbox.sh runs this script.
set -Eeuo pipefail

if [ "$0" != /run/test/lifecycle.sh ]; then
  echo 'This script deletes the data of an installed broker. Run it through sandbox.sh.' >&2
  exit 1
fi
cd /run/test
trap 'echo "lifecycle.sh:$LINENO failed: $BASH_COMMAND"; systemctl status corriere || true; tail -n 30 broker.log' ERR

step() { echo "package test: $*"; }
fails() { ! "$@" >/dev/null 2>&1; }
anonymously() { env -u CORRIERE_USER -u CORRIERE_PASSWORD "$@"; }
main_pid() { systemctl show --property MainPID --value corriere; }
has_restarted() { [ "$(main_pid)" != 0 ] && [ "$(main_pid)" != "$1" ]; }

eventually() {
  local deadline=$((SECONDS + 120))
  until "$@" >/dev/null 2>&1; do
    if ((SECONDS > deadline)); then
      "$@"
      return
    fi
    sleep 0.1
  done
}

expect_message() {
  eventually corriere queues
  corriere browse orders | grep 'first order' >/dev/null
}

# The machine may have a broker of its own. The triggers of other packages, such as man-db, only
# take time.
dpkg --purge corriere 2>/dev/null
rm -rf /etc/corriere /var/lib/corriere /var/lib/dpkg/triggers/File
package=$(echo corriere_*.deb)

step 'installing does not start the broker'
dpkg --install "$package" >/dev/null
fails systemctl is-active corriere
fails systemctl is-enabled corriere
test -z "$(ls -A /var/lib/corriere)"
problems=$(systemd-analyze verify --man=no corriere.service 2>&1)
test -z "$problems"
zcat /usr/share/man/man1/corriere.1.gz | grep -x '.SS corriere user add' >/dev/null
bash -ec '. /usr/share/bash-completion/completions/corriere; complete -p corriere' >/dev/null

step 'installing creates an administrator whose password only root can read'
password_file=/etc/corriere/operator.password
test "$(stat -c '%U %a' $password_file)" = 'root 600'
fails runuser -u corriere -- cat $password_file
grep -Ex '[0-9a-f]{48}' $password_file >/dev/null
CORRIERE_PASSWORD=$(cat $password_file)
export CORRIERE_USER=operator CORRIERE_PASSWORD
sha256sum $password_file /etc/corriere/users.toml >logins.sha256

step 'the service starts with the default configuration, without privileges, and needs a login'
systemctl --quiet enable --now corriere
eventually corriere queues
fails anonymously corriere queues
test "$(ps -o user= -p "$(main_pid)")" = corriere
corriere send orders 'first order' >/dev/null

step 'the service starts with TLS, as in the guide'
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=broker \
  -keyout broker.key -out broker.pem 2>/dev/null
install -o corriere -m 0600 broker.pem broker.key /etc/corriere/
sed -i -E 's/^#([a-z])/\1/' /etc/corriere/broker.toml
cp /etc/corriere/broker.toml edited.toml
systemctl restart corriere
expect_message
eventually grep 'ssl://0.0.0.0:61617' broker.log
CORRIERE_PASSWORD=wrong fails corriere queues

step 'the broker survives a reload, and systemd restarts it after a crash'
pid=$(main_pid)
systemctl reload corriere
expect_message
test "$(main_pid)" = "$pid"
kill -KILL "$pid"
eventually has_restarted "$pid"
expect_message

step "a backup is restored as in the guide, and only by the broker's user"
corriere backup monday.backup >/dev/null
systemctl stop corriere
mv /var/lib/corriere/local /var/lib/corriere/local.old
restore=(corriere restore - --config /etc/corriere/broker.toml --data /var/lib/corriere)
fails "${restore[@]}" <monday.backup
runuser -u corriere -- "${restore[@]}" <monday.backup >/dev/null
systemctl start corriere
expect_message

step 'upgrading restarts the broker, and keeps the messages, the configuration and the logins'
dpkg-deb --raw-extract "$package" next
sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
dpkg-deb -Znone --build next next.deb >/dev/null
pid=$(main_pid)
dpkg --install next.deb >/dev/null
has_restarted "$pid"
test "$(readlink "/proc/$(main_pid)/exe")" = /usr/bin/corriere
expect_message
cmp edited.toml /etc/corriere/broker.toml
sha256sum --quiet --check logins.sha256
systemctl --quiet is-enabled corriere

step 'removing stops the broker, and reinstalling finds the messages and the configuration'
dpkg --remove corriere >/dev/null
fails pgrep --exact corriere
test ! -e /usr/bin/corriere
dpkg --install next.deb >/dev/null
fails systemctl is-active corriere
cmp edited.toml /etc/corriere/broker.toml
systemctl start corriere
expect_message

step 'purging removes the configuration file and disables the service'
dpkg --purge corriere >/dev/null 2>&1
test ! -e /etc/corriere/broker.toml
test ! -L /etc/systemd/system/multi-user.target.wants/corriere.service

step 'installing after a purge keeps the logins'
dpkg --install "$package" >/dev/null
sha256sum --quiet --check logins.sha256
systemctl start corriere
expect_message
fails anonymously corriere queues
dpkg --purge corriere >/dev/null 2>&1

step 'upgrading a broker without users adds no login'
mv /etc/corriere kept
# The first packages had their configuration as a conffile, and no users.
dpkg-deb --raw-extract "$package" former
grep -v ^users_file former/usr/share/corriere/broker.toml | tee open.toml >former/etc/corriere/broker.toml
echo /etc/corriere/broker.toml >former/DEBIAN/conffiles
rm former/DEBIAN/postinst
dpkg-deb -Znone --build former former.deb >/dev/null
dpkg --install former.deb >/dev/null
dpkg --install next.deb >/dev/null
cmp open.toml /etc/corriere/broker.toml
test "$(ls /etc/corriere)" = broker.toml
systemctl start corriere
eventually anonymously corriere queues
dpkg --purge corriere >/dev/null 2>&1

step 'installing keeps a configuration that it finds'
install -D -m 0644 open.toml /etc/corriere/broker.toml
dpkg --install "$package" >/dev/null
cmp open.toml /etc/corriere/broker.toml
test "$(ls /etc/corriere)" = broker.toml
dpkg --purge corriere >/dev/null 2>&1
rm -rf /etc/corriere
mv kept /etc/corriere

step 'the broker from the archive finds the messages that the purge has kept'
tar --extract --file corriere-*.tar.gz --directory /usr/local --strip-components 1 --no-overwrite-dir
install -m 0644 /usr/local/share/corriere/broker.toml /etc/corriere/
PATH=/usr/local/bin:$PATH
systemctl daemon-reload
systemctl start corriere
expect_message
systemctl stop corriere
test "$(systemctl show --property Result --value corriere)" = success
