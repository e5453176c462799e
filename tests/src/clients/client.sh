# The machine of a user. Each step is a new shell, which gets the variables that the manual has set.
set -E
export HOME=$LAB/home NO_COLOR=1 LC_ALL=C.UTF-8 PYTHONDONTWRITEBYTECODE=1 ANSIBLE_HOST_KEY_CHECKING=false
export PATH=$TARGET/tools/clients/python/bin:$PATH:$TARGET/tools/clients/bin:$TARGET/tools/clients/root/usr/bin
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY REQUESTS_CA_BUNDLE CURL_CA_BUNDLE
mkdir -p "$HOME"
cd
[[ ! -e variables ]] || . ./variables
remember() { declare -p TOKEN ${!PLASMAVMC_*} >variables 2>/dev/null || true; }
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT

# What the package installs. This host has mounts of its own.
install_files() {
    local plugin=/usr/share/terraform/plugins/plasmavmc.local/plasmavmc/plasmavmc/0.9.0/linux_amd64
    mkdir "$LAB"/{upper,work}
    mount -t overlay own -o "lowerdir=/usr/share,upperdir=$LAB/upper,workdir=$LAB/work" /usr/share
    install -D -t $plugin "$(dirname "$CLI")/terraform-provider-plasmavmc"
    install -D -t /usr/share/plasmavmc "$SOURCES/packaging/prometheus-rules.yml"
    mkdir -p /usr/share/ansible/collections/ansible_collections/plasmavmc
    cp -r "$SOURCES/clients/ansible" /usr/share/ansible/collections/ansible_collections/plasmavmc/cluster
    ssh-keygen -q -t ed25519 -N '' -f key
    plasmavmc cluster ssh-keys --add key.pub
}

rest() { curl --silent --fail-with-body --cacert ca.pem -H "Authorization: Bearer $PLASMAVMC_TOKEN" "https://10.77.0.10:50051/api/v1$@"; }
field() { plasmavmc vm get "$1" -o json | jq -r "$2"; }
bare() { plasmavmc vm create "$@" --vcpus 1 --memory 64M --agent none --display none; }
