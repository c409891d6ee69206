"""Installs a cluster named `demo` in a namespace of its own, observes it, and writes to it."""

import base64
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "packaging/helm/quorate"
IMAGE = "quorate:" + re.search(r'appVersion: "(.*)"', (CHART / "Chart.yaml").read_text())[1]
RELEASE, RELEASED_IMAGE = "88f66b62", "quorate:0.1.3"
# Debian's `psql` is a wrapper that takes longer than a query.
PSQL = max(Path("/usr/lib/postgresql").glob("*/bin/psql"), default="psql")


class Failed(AssertionError):
    """A command failed or timed out."""


def run(*command, stdin="", timeout=180, env=None):
    try:
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout, env=env, check=False)
    except subprocess.TimeoutExpired as error:
        raise Failed(str(error)) from None
    if result.returncode:
        raise Failed(f"{' '.join(map(str, command))}: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def until(what, condition, seconds=150):
    """Returns the first true result of `condition`. A failed assertion counts as false."""
    deadline, last = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except AssertionError as error:
            last = error
        time.sleep(1)
    raise AssertionError(f"timed out waiting until {what}: {last}")


def released_chart(commit, directory):
    """Extracts the chart of a commit, and returns its path."""
    archive = Path(directory) / f"{commit}.tar"
    run("git", "-C", ROOT, "archive", f"--output={archive}", f"--prefix={commit}/", f"{commit}:{CHART.relative_to(ROOT)}")
    run("tar", "--extract", f"--file={archive}", f"--directory={directory}")
    return Path(directory) / commit


@contextmanager
def frozen_api_server():
    pid = int(os.environ["API_SERVER_PID"])
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def is_ready(pod):
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Client:
    """Runs each statement in a new session. The settings are libpq's variables, without `PG`. A URI overrides them."""

    def __init__(self, uri="", **settings):
        self.uri = uri
        self.settings = {"user": "postgres", "database": "postgres", "connect_timeout": "2"} | settings

    def using(self, **settings):
        return Client(self.uri, **self.settings | settings)

    def sql(self, statement):
        env = {f"PG{key.upper()}": value for key, value in self.settings.items()} | {"PATH": os.environ["PATH"]}
        return run(PSQL, "-XAtqw", "-c", statement, *filter(None, [self.uri]), timeout=40, env=env)


class Writer(threading.Thread):
    """Inserts unique rows, and records when each was acknowledged."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client, self.acknowledged, self.errors, self.stop = client, {}, [], threading.Event()

    def run(self):
        while not self.stop.wait(0.1):
            row = str(time.monotonic_ns())
            try:
                self.client.sql(f"INSERT INTO writes VALUES ({row})")
                self.acknowledged[row] = time.monotonic()
            except Failed as error:
                self.errors.append(str(error))

    def await_commit(self):
        count = len(self.acknowledged)
        until("a write is acknowledged", lambda: len(self.acknowledged) > count, 60)


class Installation:
    """A namespace with volumes. As a context manager, it prints the logs after a failure and stops the pods at the end."""

    def __init__(self, namespace, level="restricted"):
        self.namespace, self.values, self.rows = namespace, {}, set()
        self.directory = Path(os.environ["SANDBOX"]) / namespace
        self.kubectl("create", "namespace", namespace)
        self.kubectl("config", "set-context", "--current", "--namespace", namespace)
        self.enforce(level)
        for number in range(4):
            self.create_volume(f"demo-{number}")

    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        if isinstance(error, Exception):
            print(f"\n{error}", file=sys.stderr)
            logs = ["logs", "--selector=cluster-name=demo", "--all-containers", "--prefix", "--tail=40", "--ignore-errors"]
            for command in (["get", "pods", "--output=wide", "--label-columns=role"], ["events", "--types=Warning"], logs):
                with suppress(Failed):
                    print(self.kubectl(*command), file=sys.stderr)
        # A cascading deletion would grant the pods their whole grace period.
        for owners in ("statefulsets,deployments,jobs", "replicasets"):
            self.kubectl("delete", owners, "--all", "--cascade=orphan")
        self.kubectl("delete", "pods", "--all", "--now")

    def kubectl(self, *arguments, stdin=""):
        return run("kubectl", *arguments, stdin=stdin)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def apply(self, manifest):
        self.kubectl("apply", "--filename=-", stdin=manifest)

    def execute(self, pod, *command):
        return self.kubectl("exec", pod, "--container=quorate", "--", *command)

    def enforce(self, level):
        self.kubectl("label", "--overwrite", "namespace", self.namespace, f"pod-security.kubernetes.io/enforce={level}")

    def create_volume(self, pod, path=None):
        path = path or self.directory / pod
        path.mkdir(parents=True, exist_ok=True)
        any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "10Gi"},
            "claimRef": {"namespace": self.namespace, "name": f"data-{pod}"},
            # Unlike hostPath, this type honours fsGroup.
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        }
        self.apply(
            json.dumps({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"{self.namespace}-{pod}"}, "spec": spec})
        )

    def create_repository(self, path):
        """Returns the values that name a new claim on `path`. All pods can mount it, because the cluster has one node."""
        self.create_volume("repository", path)
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.apply(json.dumps({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-repository"}, "spec": spec}))
        return {"existingClaim": "data-repository"}

    def create_secret(self, name, **keys):
        self.apply(json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": keys}))

    def secret(self, name="demo-passwords"):
        return {key: base64.b64decode(value).decode() for key, value in self.get("secret", name)["data"].items()}

    def helm(self, *options, chart=CHART, **values):
        """Installs or upgrades the chart, and returns its notes. Earlier values remain."""
        notes = run("helm", "upgrade", "--install", "demo", chart, *options, "--values=-", stdin=json.dumps(self.values | values))
        self.values |= values
        return notes

    def pods(self, application="quorate"):
        return {pod["metadata"]["name"]: pod for pod in self.get("pods", f"--selector=application={application}")["items"]}

    def address(self, pod):
        return self.get("pod", pod)["status"].get("podIP")

    def client(self, service="demo", **settings):
        return Client(
            host=f"{service}.{self.namespace}.svc",
            hostaddr=self.get("service", service)["spec"]["clusterIP"],
            password=self.secret(self.values.get("existingSecret", "demo-passwords"))["superuser"],
        ).using(**settings)

    def healthy(self, synchronous=True):
        """Waits until all members are up to date and stream from the primary behind the Service. Returns the primary's pod."""
        wanted, client = self.get("statefulset", "demo"), self.client()
        self.kubectl("wait", "statefulset/demo", f"--for=jsonpath={{.status.observedGeneration}}={wanted['metadata']['generation']}")
        revision = self.get("statefulset", "demo")["status"]["updateRevision"]

        def primary():
            pods = self.pods()
            assert len(pods) == wanted["spec"]["replicas"], list(pods)
            for name, pod in pods.items():
                assert is_ready(pod) and pod["metadata"]["labels"]["controller-revision-hash"] == revision, f"{name} is unready or outdated"
            states = client.sql("SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'").split()
            assert len(states) == len(pods) - 1, states
            needs_standby = synchronous and len(pods) > 1
            assert not needs_standby or "Sync Standby" in self.execute("demo-0", "quoratectl", "list"), "no synchronous standby"
            primaries = [name for name, pod in pods.items() if pod["metadata"]["labels"].get("role") == "primary"]
            assert len(primaries) == 1, primaries
            return primaries[0]

        return until("the cluster is healthy", primary)

    def uids(self):
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def members(self, role):
        listed = json.loads(self.execute("demo-0", "quoratectl", "list", "--format=json"))
        return {member["Member"] for member in listed if member["Role"] == role}

    def timeline(self):
        return int(self.client().sql("SELECT pg_walfile_name(pg_current_wal_lsn())")[:8], 16)

    def edit_config(self, setting):
        self.execute("demo-0", "quoratectl", "edit-config", "--force", "--set", setting)

    def make_leader(self, pod):
        """Switches over to any of three members in synchronous mode."""
        if self.healthy() == pod:
            return
        if pod not in self.members("Sync Standby"):
            self.edit_config("synchronous_node_count=2")
        until(f"{pod} is synchronous", lambda: pod in self.members("Sync Standby"))
        self.execute(pod, "quoratectl", "switchover", "--force", "--candidate", pod)
        self.edit_config("synchronous_node_count=1")
        until(f"{pod} leads", lambda: self.healthy() == pod and len(self.members("Sync Standby")) == 1)

    def make_synchronous(self, pod):
        """Restarts the other standby if it is synchronous. The members must have equal priorities."""
        for other in self.members("Sync Standby") - {pod}:
            self.execute(other, "quoratectl", "restart", "--force", "demo", other)
        until(f"{pod} is synchronous", lambda: self.healthy() and self.members("Sync Standby") == {pod})

    def await_database(self):
        self.kubectl("wait", "jobs", "--selector=application=quorate-database", "--for=condition=Complete", "--timeout=120s")

    def application_client(self, key="uri", secret="demo-database", **settings):
        """A client with nothing but the connection string. The cluster has no DNS."""
        uri = self.secret(secret)[key]
        service = urlsplit(uri).hostname.removesuffix(f".{self.namespace}.svc")
        return Client(uri=uri, hostaddr=self.get("service", service)["spec"]["clusterIP"], **settings)

    def delete_pods(self, *selection):
        # kubectl's own wait can hang once a new pod has taken the name.
        self.kubectl("delete", "pods", "--wait=false", *selection)

    def power_off(self, pod):
        """Kills a pod's containers and sandbox but keeps its API object, as a reboot of its node does."""
        ctr = ("ctr", "--namespace=k8s.io")
        uid = self.get("pod", pod)["metadata"]["uid"]
        containers = run(*ctr, "containers", "list", "--quiet", f'labels."io.kubernetes.pod.uid"=={uid}').split()
        for task in set(containers) & set(run(*ctr, "tasks", "list", "--quiet").split()):
            run(*ctr, "tasks", "kill", "--signal=KILL", task)

    def assert_no_row_lost(self, client):
        lost = self.rows - set(client.sql("SELECT id FROM writes").split())
        assert not lost, f"{len(lost)} of {len(self.rows)} acknowledged rows are lost"

    @contextmanager
    def writing(self, event, client=None):
        """Writes before, during and after the block, then verifies every row that this installation has acknowledged."""
        writer = Writer(client or self.client())
        until("the table exists", lambda: writer.client.sql("CREATE TABLE IF NOT EXISTS writes (id bigint)") == "", 60)
        writer.start()
        try:
            writer.await_commit()
            yield writer
            writer.await_commit()
        finally:
            writer.stop.set()
            writer.join()
        self.rows.update(writer.acknowledged)
        self.assert_no_row_lost(writer.client)
        gap = max(later - earlier for earlier, later in itertools.pairwise(writer.acknowledged.values()))
        figures = f"{len(writer.acknowledged)} rows, none lost; {len(writer.errors)} errors; at most {gap:.1f} s without a commit"
        print(f"\n  {event}: {figures}", end=" ", file=sys.stderr, flush=True)
