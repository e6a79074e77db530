#!/usr/bin/env bash
# Puppet, Salt, Ansible: if a service could not be restarted with its new configuration, it is never restarted
#
# Seen with  Puppet 7.23.0, Salt 3008.4, ansible-core 2.19.15. Needs Debian 12 and python3-venv.
# Expected   The tools bring a machine into the state that is described, however often they run. If the restart of a
#            service has failed, the next run restarts it.
# Seen       They restart the service only in the run that changes the file. The next run finds the file as it should
#            be, does nothing, and reports success. The service goes on with the old configuration.
# Matters    Such tools run again and again. After one red run all are green, and the service uses the new password or
#            certificate only after the next reboot, which may be months later.
# Do         After a failed run, restart the service by hand, or change the file on the machine, so that the next run
#            writes it again. This script does that before each third run.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download puppet-agent='7.23.0-*' facter hiera ruby3.1 libruby3.1 libyaml-0-2 \
  ruby-{concurrent,deep-merge,hocon,rbtree,rubygems,semantic-puppet,sorted-set,thor}
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu
libraries=("$work"/debian/usr/{lib/ruby/vendor_ruby,lib/{,*/}ruby/3.1.0,share/*/all/gems/*/lib{,/concurrent-ruby}})
export RUBYLIB=$(IFS=:; echo "${libraries[*]}")

python3 -m venv python
# Salt needs only some of its packages here. All of them take minutes to install.
python/bin/pip -q install --disable-pip-version-check ansible-core==2.19.15 \
  distro==1.9.0 looseversion==1.3.0 msgpack==1.2.4 psutil==7.2.2 requests==2.34.2 tornado==6.6.2
python/bin/pip -q install --disable-pip-version-check --no-deps salt==3008.4
export HOME=$work PATH=$work/python/bin:$PATH ANSIBLE_PYTHON_INTERPRETER=$work/python/bin/python

# The restart fails while the database is away.
cat > restart << 'SH'
#!/bin/sh
test -e database && cp shop.conf running.conf
SH
chmod +x restart

cat > shop.pp << PUPPET
file { '$work/shop.conf': content => "port 2\n" }
service { 'shop':
  ensure    => running,
  provider  => base,
  start     => 'true',
  status    => 'true',
  restart   => 'cd $work && ./restart',
  subscribe => File['$work/shop.conf'],
}
PUPPET
cat > shop.sls << SALT
$work/shop.conf:
  file.managed:
    - contents: port 2
restart:
  cmd.run:
    - name: ./restart
    - cwd: $work
    - onchanges: [{ file: $work/shop.conf }]
SALT
cat > shop.yml << ANSIBLE
- hosts: localhost
  gather_facts: false
  tasks:
    - copy: { content: "port 2\n", dest: $work/shop.conf }
      notify: restart
  handlers:
    - name: restart
      command: { cmd: ./restart, chdir: $work }
ANSIBLE
mkdir salt
printf '%s\n' "root_dir: $work/salt" 'file_client: local' 'id: shop' > salt/minion

# run NAME COMMAND...
run() {
  local name=$1 code
  shift
  rm -f database
  echo 'port 1' | tee shop.conf > running.conf
  for attempt in first second third; do
    if [ "$attempt" = third ]; then echo 'port 1' > shop.conf; fi
    code=0
    timeout 100 "$@" > log 2>&1 || code=$?
    echo "$name, $attempt run: code $code. File: $(cat shop.conf). Service: $(cat running.conf)"
    touch database
  done
}
{
  run Puppet ruby3.1 debian/usr/bin/puppet apply --detailed-exitcodes \
    --{conf,var,code,log,run,public,ssl}dir="$work/puppet" shop.pp
  run Salt salt-call --local --retcode-passthrough --config-dir="$work/salt" --file-root="$work" state.apply shop
  run Ansible ansible-playbook -i localhost, -c local shop.yml
} | tee result
if [ "$(grep -c 'second run: code 0. File: port 2. Service: port 1' result)" != 3 ] ||
  [ "$(grep -c 'third run: .* Service: port 2' result)" != 3 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
