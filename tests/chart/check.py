"""Installs the Helm chart on a real Kubernetes API server, and runs its pods in network namespaces.

Usage, as root: unshare --net --pid --fork --kill-child --mount-proc python3 check.py CORRIERE

The namespaces keep all traffic on this machine, and end every process with the script. `etcd`, `kube-apiserver`,
`kubectl` and `helm` must be on the PATH. There is no kubelet, controller or image: `Pod` takes the commands, variables,
volumes and probes from the StatefulSet that the API server has stored, and runs them with this machine's programs.
"""

import base64
import itertools
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

CORRIERE = Path(sys.argv[1]).resolve()
CHART = Path(__file__).resolve().parents[2] / "broker/server/deploy/chart"
WORK = Path("/run/chart")
GATEWAY = "10.99.0.1"
TIMEOUT_SECONDS = 300
POD_NUMBERS = itertools.count(2)
HOSTS = {"localhost": "127.0.0.1"}


def attempt(command, **options):
    return subprocess.run(shlex.split(command), capture_output=True, text=True, timeout=TIMEOUT_SECONDS, **options)


def run(command, **options):
    result = attempt(command, **options)
    assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
    return result.stdout


def start(name, command):
    with open(f"{name}.log", "a") as log:
        return subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}"
        time.sleep(1)
    print("ok:", description, flush=True)


def get(name):
    return json.loads(run(f"kubectl get {name} --output json"))


def isolate():
    assert os.getpid() == 1, __doc__
    run("mount -t tmpfs tmpfs /run")
    (WORK / "bin").mkdir(parents=True)
    os.chdir(WORK)
    shutil.copy(CORRIERE, "bin/corriere")
    path = f"{WORK}/bin:{os.environ['PATH']}:/usr/sbin"
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(WORK), CORRIERE_USER="operator", CORRIERE_PASSWORD="secret")
    run("ip link set lo up")
    run("ip link add pods up address 02:00:00:00:00:01 type bridge")
    run(f"ip address add {GATEWAY}/24 dev pods")


def start_api_server():
    run(f"openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=api -addext subjectAltName=IP:{GATEWAY} "
        "-keyout api.key -out api.crt")
    Path("tokens.csv").write_text("test,admin,admin,system:masters\n")
    start("etcd", "etcd --data-dir etcd")
    start("api", f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {GATEWAY}
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC
        --service-account-issuer test --service-account-key-file api.key --service-account-signing-key-file api.key
        --service-cluster-ip-range 10.98.0.0/24""")
    run(f"kubectl config set-cluster test --server https://{GATEWAY}:6443 --certificate-authority api.crt")
    run("kubectl config set-credentials test --token test")
    run("kubectl config set-context test --cluster test --user test")
    run("kubectl config use-context test")
    wait_until("the API server is ready", lambda: attempt("kubectl get --raw /readyz").returncode == 0)
    run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    run("kubectl create serviceaccount default")


class Pod:
    def __init__(self, release, ordinal):
        self.release, self.name = release, f"{release}-{ordinal}"
        self.root = WORK / self.name
        self.start()

    def start(self):
        """Starts the pod with its old volume and, as Kubernetes does, a new address."""
        stateful_set = get(f"statefulset/{self.release}")["spec"]
        self.spec = stateful_set["template"]["spec"]
        self.broker = self.spec["containers"][0]
        self.check_admission()
        self.mount_volumes()
        self.connect(f"{self.name}.{stateful_set['serviceName']}.default.svc")
        self.processes = [start(self.name, self.inside(it, it["command"])) for it in self.spec["containers"]]

    def check_admission(self):
        volumes = [*self.spec["volumes"], {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
        pod = dict(apiVersion="v1", kind="Pod", metadata={"name": self.name}, spec=dict(self.spec, volumes=volumes))
        run("kubectl create --dry-run=server --filename -", input=json.dumps(pod))

    def mount_volumes(self):
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for container in self.spec["containers"]:
            for mount in container["volumeMounts"]:
                directory, volume = self.root / mount["mountPath"].lstrip("/"), volumes.get(mount["name"], {})
                directory.mkdir(parents=True, exist_ok=True)
                if "secret" in volume:
                    for key, value in get(f"secret/{volume['secret']['secretName']}")["data"].items():
                        (directory / key).write_bytes(base64.b64decode(value))
                elif "projected" in volume:
                    (directory / "token").write_text(run(f"kubectl create token {self.spec['serviceAccountName']}"))
                    shutil.copy("api.crt", directory / "ca.crt")
                else:
                    os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
                    directory.chmod(0o2770)

    def connect(self, host):
        number = next(POD_NUMBERS)
        self.network, self.address = f"pod{number}", f"10.99.0.{number}"
        run(f"ip netns add {self.network}")
        run(f"ip link add {self.network} up master pods type veth peer name eth0 netns {self.network}")
        for command in ["link set lo up", "link set eth0 up", f"address add {self.address}/24 dev eth0"]:
            run(f"ip -netns {self.network} {command}")
        HOSTS[host] = self.address
        for etc in WORK.glob("*/etc"):
            (etc / "hosts").write_text("".join(f"{address} {name}\n" for name, address in HOSTS.items()))

    def inside(self, container, command):
        """Returns a command line that runs `command` as if in `container`."""
        variables = [f"{it['name']}={it.get('value', self.name)}" for it in container["env"]]
        variables += [f"PATH={WORK}/bin:/usr/bin", f"KUBERNETES_SERVICE_HOST={GATEWAY}", "KUBERNETES_SERVICE_PORT=6443"]
        user = self.spec["securityContext"]
        script = f"""mount --bind {self.root}/var/lib /var/lib && mount --bind {self.root}/etc /etc &&
            exec setpriv --reuid {user['runAsUser']} --regid {user['runAsGroup']} --clear-groups env -i "$@" """
        return shlex.join(["ip", "netns", "exec", self.network, "sh", "-c", script, "sh", *variables, *command])

    def passes(self, name):
        assert all(process.poll() is None for process in self.processes), f"a container of {self.name} has exited"
        probe = self.broker[name]
        if "exec" in probe:
            command = self.inside(self.broker, probe["exec"]["command"])
        else:
            command = f"curl --fail http://{self.address}:{probe['httpGet']['port']}{probe['httpGet']['path']}"
        return attempt(command).returncode == 0

    def wait_until_ready(self):
        probes = ["startupProbe", "livenessProbe", "readinessProbe"]
        wait_until(f"{self.name} passes its probes", lambda: all(map(self.passes, probes)))

    def stop(self, signal=subprocess.Popen.terminate):
        for process in self.processes:
            signal(process)
        for process in self.processes:
            process.wait(self.spec["terminationGracePeriodSeconds"])
        run(f"ip link delete {self.network}")


def helm(release, values):
    return f"helm upgrade --install {release} {shlex.quote(str(CHART))} --set image=corriere,usersSecret=users,{values}"


def check_single_broker():
    run("kubectl create secret tls tls --cert api.crt --key api.key")
    run(helm("single", "tlsSecret=tls"))
    pod = Pod("single", 0)
    pod.wait_until_ready()
    run(f"curl --fail --insecure --user operator:secret https://{pod.address}:8161/api/v1/queues")
    pod.stop()
    assert "cannot be changed" in attempt(helm("single", "replicas=3")).stderr


def check_cluster():
    def selected():
        name = get("service/mq")["spec"].get("selector", {}).get("statefulset.kubernetes.io/pod-name")
        return next((pod for pod in pods if pod.name == name), None)

    def through_service(arguments):
        """Returns the output of a command, or nothing if it fails."""
        pod = selected()
        result = pod and attempt(f"corriere {arguments} --json --admin {pod.address}:8161")
        return result.stdout if result and result.returncode == 0 else ""

    def wait_for_message():
        wait_until("the Service leads to the message", lambda: "first-order" in through_service("browse orders"))

    run(helm("mq", "replicas=3"))
    pods = [Pod("mq", 0)]
    wait_until("a lone member is live", lambda: pods[0].passes("livenessProbe"))
    assert not pods[0].passes("readinessProbe")
    pods += [Pod("mq", 1), Pod("mq", 2)]
    for pod in pods:
        pod.wait_until_ready()
    wait_until("the Service accepts a message", lambda: through_service("send orders first-order"))

    leader = selected()
    leader.stop(subprocess.Popen.kill)
    wait_for_message()
    selected().wait_until_ready()
    leader.start()
    leader.wait_until_ready()

    run(helm("mq", "replicas=3,memoryLimit=128MiB"))
    assert selected(), "the upgrade has removed the selector"
    for pod in reversed(pods):
        pod.stop()
        pod.start()
        pod.wait_until_ready()
        wait_for_message()


isolate()
try:
    start_api_server()
    run("corriere user add operator --group admins", input="secret\n")
    run("kubectl create secret generic users --from-file users.toml")
    check_single_broker()
    check_cluster()
except BaseException:
    for log in WORK.glob("*.log"):
        print(f"==> {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
    raise
