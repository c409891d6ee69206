"""The chart and the generated manifests in real pods. Run them with `make test-pods`."""

import base64
import ipaddress
import json
import os
import re
import shutil
import sys
import time
import unittest
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from harness import CHART, IMAGE, RELEASE, ROOT, Failed, Installation, frozen_api_server, is_ready, released_chart, run, until

# Each character has a meaning in YAML, SQL, a pgpass file or PgBouncer's user list.
AWKWARD = "!a: #'b\" \\$(c)"
# The timeout of the preStop hook.
HANDOVER_SECONDS = 30


def setUpModule():
    assert os.environ.get("KUBECONFIG") == f"{os.environ.get('SANDBOX')}/kubeconfig", "run these tests with `make test-pods`"


def reload_status(address, password):
    with closing(HTTPConnection(address, 8008, timeout=10)) as connection:
        credentials = base64.b64encode(f"admin:{password}".encode()).decode()
        connection.request("POST", "/reload", headers={"Authorization": f"Basic {credentials}"})
        return connection.getresponse().status


def pooled_client(demo, **settings):
    """Creates the role and the database `app`, and waits for PgBouncer."""
    demo.client().sql("CREATE ROLE app LOGIN PASSWORD 'app'")
    demo.client().sql("CREATE DATABASE app OWNER app")
    demo.kubectl("rollout", "status", "deployment/demo-pgbouncer", "--timeout=60s")
    # A login looks up the password on the primary, so it also waits during a hold.
    return demo.client("demo-pgbouncer", user="app", password="app", database="app", connect_timeout="35", **settings)


def leader_changes_in_update(demo, leader, synchronous=True):
    timeline = demo.timeline()
    with demo.writing(f"update while {leader} leads"):
        demo.helm(podAnnotations={"update": str(timeline)})
        demo.healthy(synchronous)
    changes = demo.timeline() - timeline
    print(f"({changes} leader changes)", end=" ", file=sys.stderr)
    return changes


def seconds_until_gone(demo, uids, action):
    start = time.monotonic()
    action()
    until("the pods are gone", lambda: not uids & demo.uids())
    seconds = time.monotonic() - start
    print(f"\n  {len(uids)} of the pods gone in {seconds:.0f} s", end=" ", file=sys.stderr)
    return seconds


def seconds_to_delete(demo, *pods):
    uids = {demo.get("pod", pod)["metadata"]["uid"] for pod in pods}
    return seconds_until_gone(demo, uids, lambda: demo.delete_pods(*pods))


class Chart(unittest.TestCase):
    def test_lifecycle_loses_no_row(self):
        with Installation("lifecycle") as demo:
            demo.helm()
            primary, passwords = demo.healthy(), demo.secret()
            self.assertEqual(demo.client().sql("SHOW data_checksums"), "on")
            self.assertIn("1.0G", demo.execute(primary, "df", "-h", "/dev/shm"))
            self.assertEqual(reload_status(demo.address(primary), passwords["superuser"]), 401)
            self.assertEqual(reload_status(demo.address(primary), passwords["restapi"]), 202)
            until("a replica answers", lambda: demo.client("demo-replicas").sql("SELECT pg_is_in_recovery()") == "t")
            self.assertRaisesRegex(Failed, "store cannot change", demo.helm, store="configmaps")

            with demo.writing("delete the primary's pod"):
                demo.delete_pods(primary)
                self.assertNotEqual(demo.healthy(), primary)
            with demo.writing("upgrade"):
                demo.helm(postgresql={"parameters": {"work_mem": "7MB"}})
                demo.healthy()
            self.assertEqual(demo.client().sql("SHOW work_mem"), "7MB")
            with demo.writing("scale to 4"):
                demo.helm(replicas=4)
                demo.healthy()
            with demo.writing("scale to 3"):
                demo.helm(replicas=3)
                demo.healthy()
            with demo.writing("delete all pods"):
                self.assertLess(seconds_to_delete(demo, *demo.pods()), HANDOVER_SECONDS)
                demo.healthy()

            demo.execute("demo-0", "quoratectl", "edit-config", "--force", "--pg", "temp_buffers=9MB")
            self.assertLess(seconds_until_gone(demo, demo.uids(), lambda: run("helm", "uninstall", "demo")), HANDOVER_SECONDS)
            demo.helm()
            demo.healthy()
            demo.assert_no_row_lost(demo.client())
            self.assertEqual(demo.secret(), passwords)
            self.assertEqual(demo.client().sql("SHOW temp_buffers"), "9MB")

            demo.kubectl("delete", "secret", "demo-passwords")
            self.assertRaisesRegex(Failed, "the volumes exist without the Secret", demo.helm)

    def test_passwords_rotate_without_a_restart(self):
        with Installation("rotation") as demo:
            demo.helm(replicas=2)
            primary = demo.healthy()
            former = demo.client()
            former.sql("CREATE ROLE app LOGIN PASSWORD 'app'; GRANT ALL ON SCHEMA public TO app")
            with demo.writing("rotate the passwords", demo.client(user="app", password="app", database="postgres")) as writer:
                patch = {"stringData": dict.fromkeys(("superuser", "replication", "restapi"), "new")}
                demo.kubectl("patch", "secret", "demo-passwords", "--patch", json.dumps(patch))
                until(
                    "the files are new",
                    lambda: all(demo.execute(pod, "cat", "/etc/quorate/secrets/restapi") == "new" for pod in demo.pods()),
                )
                former.sql("ALTER ROLE postgres PASSWORD 'new'; ALTER ROLE replicator PASSWORD 'new'")
                for pod in demo.pods():
                    demo.execute(pod, "kill", "-HUP", "1")
                until("the check passes", lambda: demo.execute(primary, "quoratectl", "check"), 60)
                self.assertEqual(reload_status(demo.address(primary), "new"), 202)
            self.assertEqual((writer.errors, demo.healthy()), ([], primary))

    def test_pgbouncer_with_tls_hides_a_switchover(self):
        with Installation("pgbouncer") as demo:
            demo.create_secret("own", **{key: AWKWARD + key for key in ("superuser", "replication", "restapi", "pgbouncer")})
            demo.helm(
                store="configmaps",
                existingSecret="own",
                tls={"enabled": True},
                networkPolicy={"enabled": True},
                pgbouncer={"enabled": True, "databases": {"app": "pool_size=5"}, "replicaDatabases": {"app_ro": "dbname=app"}},
            )
            primary, certificates = demo.healthy(), demo.secret("demo-tls")
            ca = demo.directory / "ca.crt"
            ca.write_text(certificates["ca.crt"])
            verified = {"sslmode": "verify-full", "sslrootcert": str(ca)}
            direct, pooled = demo.client(**verified), pooled_client(demo, **verified)
            until("reads go to a replica", lambda: pooled.using(database="app_ro").sql("SELECT pg_is_in_recovery()") == "t", 30)
            self.assertEqual(direct.sql("SELECT bool_and(ssl) FROM pg_stat_ssl"), "t")
            self.assertRaisesRegex(Failed, "no encryption", direct.using(sslmode="disable").sql, "SELECT")
            self.assertRaisesRegex(Failed, "SSL required", pooled.using(sslmode="disable").sql, "SELECT")
            self.assertRaisesRegex(Failed, "FATAL", demo.client("demo-pgbouncer", database="app").sql, "SELECT")
            self.assertEqual(demo.execute(primary, "ls", "/etc/quorate/tls").split(), ["ca.crt", "tls.crt", "tls.key"])

            with demo.writing("delete the primary's pod behind PgBouncer", pooled) as writer:
                demo.delete_pods(primary)
                self.assertNotEqual(demo.healthy(), primary)
            self.assertEqual(writer.errors, [])
            with demo.writing("restart members and PgBouncers", pooled) as writer:
                demo.kubectl("rollout", "restart", "statefulset,deployment", "--selector=cluster-name=demo")
                demo.kubectl("rollout", "status", "deployment/demo-pgbouncer")
                demo.healthy()
            self.assertEqual(writer.errors, [])

            demo.helm()
            self.assertEqual(demo.secret("demo-tls"), certificates)
            demo.kubectl("patch", "secret", "demo-tls", "--patch", json.dumps({"data": {"tls.crt": None}}))
            demo.helm()
            renewed = demo.secret("demo-tls")["tls.crt"]
            self.assertNotEqual(renewed, certificates["tls.crt"])
            run("openssl", "verify", "-CAfile", ca, stdin=renewed)
            until("the check passes", lambda: demo.execute(primary, "quoratectl", "check"), 60)

    def test_a_running_cluster_gains_tls_and_a_pooler(self):
        with Installation("additions") as demo:
            demo.helm(replicas=2)
            demo.healthy()
            self.assertRaisesRegex(Failed, "tls.required=false first", demo.helm, tls={"enabled": True})
            with demo.writing("offer TLS"):
                demo.helm(tls={"enabled": True, "required": False})
                demo.healthy()
            with demo.writing("require TLS"):
                demo.helm(tls={"enabled": True}, pgbouncer={"enabled": True, "replicas": 1})
                demo.healthy()
            pooled = pooled_client(demo, sslmode="require")
            until("PgBouncer leads to the primary", lambda: pooled.sql("SELECT pg_is_in_recovery()") == "f", 30)

    def test_commits_continue_while_the_api_server_is_frozen(self):
        """The outage outlasts `ttl`. The failsafe requests need a client certificate and the password."""
        with Installation("failsafe") as demo:
            demo.helm(tls={"enabled": True}, networkPolicy={"enabled": True})
            primary, timeline = demo.healthy(), demo.timeline()
            until(
                "the failsafe list is complete",
                lambda: len(json.loads(demo.get("endpoints", "demo")["metadata"]["annotations"].get("failsafe", "{}"))) == 3,
                30,
            )
            with demo.writing("freeze the API server for 40 s") as writer:
                with frozen_api_server():
                    time.sleep(40)
                    writer.await_commit()
                until("the agents have the store again", lambda: demo.execute(primary, "quoratectl", "check"))
            self.assertFalse(writer.errors)
            self.assertEqual((demo.healthy(), demo.timeline()), (primary, timeline))
            self.assertEqual([pod["status"]["containerStatuses"][0]["restartCount"] for pod in demo.pods().values()], [0, 0, 0])

    def test_the_released_chart_upgrades_under_writes(self):
        """The update is held back until a pod of the released chart and image has restarted with the new chart's files."""
        with Installation("released-chart") as demo:
            backup = demo.create_repository(demo.directory / "repository") | {"schedule": "0 0 29 2 *", "retentionDays": 30}
            demo.helm(chart=released_chart(RELEASE, demo.directory), backup=backup, pgbouncer={"enabled": True, "replicas": 1})
            demo.healthy()
            await_backup(demo, "first")
            pooled, passwords, labels = pooled_client(demo), demo.secret(), backup_labels(demo)
            self.assertRaisesRegex(Failed, "set fullnameOverride=demo", demo.helm, nameOverride="db")

            def update_from(ordinal):
                strategy = {"updateStrategy": {"rollingUpdate": {"partition": ordinal}}}
                demo.kubectl("patch", "statefulset", "demo", "--patch", json.dumps({"spec": strategy}))

            def has_restarted():
                pod = demo.get("pod", "demo-1")
                return pod["status"]["containerStatuses"][0]["restartCount"] == 1 and is_ready(pod)

            with demo.writing(f"upgrade from {RELEASE}", pooled):
                update_from(3)
                self.assertNotIn("bootstrap", demo.helm())
                until("the pod has the new files", lambda: "member-api.sh" not in demo.execute("demo-1", "ls", "/etc/quorate/chart"))
                demo.execute("demo-1", "kill", "1")
                until("the released pod runs again", has_restarted)
                self.assertIn("0.1.3", demo.execute("demo-1", "quorate", "--version"))
                update_from(0)
                demo.kubectl("rollout", "status", "deployment/demo-pgbouncer")
                demo.healthy()
            self.assertEqual((demo.secret(), backup_labels(demo)), (passwords, labels))
            self.assertEqual(await_policy(demo), {"schedule": "0 0 29 2 *", "retention_days": "30"})
            self.assertIn("failover_priority: 2000", demo.execute("demo-0", "cat", "/tmp/quorate.d/1-priority.yml"))
            self.assertIn("Success", demo.execute("demo-0", "quoratectl", "restore", "demo", "--rehearse"))

            uids = demo.uids()
            self.assertIn("apply only to a new cluster", demo.helm(bootstrap={"dcs": {"ttl": 40}}))
            self.assertEqual(demo.uids(), uids)

    def test_an_older_cluster_is_refused(self):
        with Installation("older") as demo:
            for chart, tag in [("92eb7f6d", "own"), (RELEASE, "0.1.2")]:
                demo.helm(chart=released_chart(chart, demo.directory), image={"tag": tag}, replicas=0)
                self.assertRaisesRegex(Failed, "first upgrade to the chart and the image of 0.1.3", demo.helm, image={})
            demo.helm(chart=released_chart(RELEASE, demo.directory), image={})
            demo.helm()

    def test_a_parent_chart_has_two_clusters(self):
        """The check for a renamed cluster must not mistake one cluster for the other."""
        with Installation("parent") as demo:
            parent = demo.directory / "shop"
            shutil.copytree(CHART, parent / "charts/quorate")
            dependencies = [{"name": "quorate", "version": "*", "alias": alias, "condition": f"{alias}.enabled"} for alias in ("a", "b")]
            (parent / "Chart.yaml").write_text(
                json.dumps({"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies})
            )
            sidecar = {"name": "sidecar", "image": IMAGE, "args": ["sleep", "infinity"]}
            sidecar["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
            first = {
                "nameOverride": "a",
                "replicas": 0,
                "sidecars": [sidecar],
                "initContainers": [sidecar | {"name": "init", "args": ["true"]}],
                "topologySpreadConstraints": [
                    {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"}
                ],
                "database": {"name": "shop"},
            }
            demo.create_volume("demo-a-0")
            demo.helm(chart=parent, a=first, b={"enabled": False})
            demo.helm(chart=parent, a=first | {"replicas": 1}, b={"nameOverride": "b", "replicas": 0})
            demo.await_database()
            self.assertEqual(
                demo.kubectl("get", "statefulsets", "--output=name").split(), [f"statefulset.apps/demo-{name}" for name in "ab"]
            )
            self.assertEqual(demo.application_client(secret="demo-a-database").sql("SELECT current_database()"), "shop")
            self.assertRaisesRegex(Failed, "from demo-b to demo-c", demo.helm, chart=parent, b={"nameOverride": "c"})


class Database(unittest.TestCase):
    def test_a_running_cluster_gains_a_database(self):
        owner = AWKWARD + "`id` %I é"
        with Installation("database") as demo:
            pgbouncer = {"enabled": True, "replicas": 1, "databases": {"other": ""}}
            demo.helm(replicas=1, tls={"enabled": True}, networkPolicy={"enabled": True}, pgbouncer=pgbouncer)
            demo.healthy()
            uids, database = demo.uids(), {"name": "My-app.1", "owner": owner}
            self.assertIn("keepalives_count=", demo.helm(database=database))
            demo.await_database()
            demo.kubectl("rollout", "status", "deployment/demo-pgbouncer", "--timeout=60s")
            until("the PgBouncer without the database is gone", lambda: len(demo.pods("quorate-pgbouncer")) == 1)
            for key in ("uri", "libpq-uri", "pgbouncer-uri", "pgbouncer-libpq-uri"):
                client = demo.application_client(key)
                self.assertEqual(
                    until("the owner logs in", partial(client.sql, "SELECT user, current_database()"), 30), f"{owner}|My-app.1"
                )
                client.sql("CREATE TABLE t (); DROP TABLE t")
            secret = demo.secret("demo-database")
            demo.helm()
            demo.await_database()
            self.assertEqual((demo.secret("demo-database"), demo.uids()), (secret, uids))

            demo.create_secret("own", password=AWKWARD)
            demo.helm(database=database | {"existingSecret": "own"})
            demo.await_database()
            self.assertNotIn("password", demo.secret("demo-database"))
            self.assertEqual(demo.application_client("pgbouncer-uri", password=AWKWARD).sql("SELECT user"), owner)

    def test_existing_roles_and_databases_stay_unchanged(self):
        with Installation("existing") as demo:
            demo.helm(replicas=1)
            demo.healthy()
            demo.client().sql("CREATE ROLE app LOGIN PASSWORD 'app'")
            demo.client().sql("CREATE DATABASE app OWNER app")
            for database, message in [
                ({"name": "app", "owner": "other"}, "belongs to app"),
                ({"name": "app"}, "leaves its password alone"),
            ]:
                demo.helm(database=database)
                until(
                    "the Job fails", lambda message=message: message in demo.kubectl("logs", "--selector=application=quorate-database"), 60
                )
            self.assertEqual(demo.client(user="app", password="app").sql("SELECT to_regrole('other')"), "")

            demo.create_secret("own", password="app")
            demo.helm(database={"name": "app", "existingSecret": "own"})
            demo.await_database()
            self.assertEqual(demo.application_client(password="app").sql("SELECT user"), "app")


def await_backup(demo, reason, after=0):
    """Waits for a backup with an ID above `after`, and for a check without warnings."""

    def latest():
        backup = json.loads(demo.execute("demo-0", "quoratectl", "check", "--format=json")).get("last_backup")
        assert backup and backup["reason"] == reason and backup["id"] > after, backup
        return backup

    return until(f"a backup with the reason {reason} has succeeded", latest)


def backup_labels(demo, pod="demo-0"):
    """Asks pgBackRest without options, as an operator does."""
    [stanza] = json.loads(demo.execute(pod, "pgbackrest", "info", "--output=json"))
    assert stanza["name"] == "demo", stanza
    return [backup["label"] for backup in stanza["backup"]]


def await_policy(demo):
    """Waits for the Job, and returns the settings `quorate.backup_*` without that prefix."""
    demo.kubectl("wait", "jobs", "--selector=application=quorate-backup", "--for=condition=Complete", "--timeout=120s")
    settings = re.findall(r"(?m)^ +backup_(\w+): (.*)", demo.execute("demo-0", "quoratectl", "show-config"))
    return {key: value.strip("'\"") for key, value in settings}


class Backups(unittest.TestCase):
    def test_a_cluster_is_restored_upgraded_and_recovered(self):
        with Installation("backups") as demo:
            repository = demo.directory / "repository"
            demo.helm(
                replicas=2,
                postgresql={"version": 15},
                tls={"enabled": True},
                backup=demo.create_repository(repository) | {"schedule": "0 0 29 2 *"},
            )
            demo.healthy()
            ctl, sql = partial(demo.execute, "demo-0", "quoratectl"), demo.client().sql
            await_backup(demo, "first")
            until("the Job has set the schedule", lambda: "0 0 29 2 *" in ctl("show-config"))
            with demo.writing("take a backup") as writer:
                self.assertIn("Success", ctl("backup", "demo"))
            self.assertEqual(writer.errors, [])
            labels = backup_labels(demo)
            self.assertEqual((len(labels), backup_labels(demo, "demo-1")), (2, labels))
            until("the list has both backups", lambda: all(label in ctl("backup", "--list") for label in labels), 30)

            before_drop = sql("SELECT now()")
            sql("DROP TABLE writes")
            ctl("restore", "demo", "--to-time", before_drop, "--force")
            demo.healthy()
            demo.assert_no_row_lost(demo.client())
            restored = await_backup(demo, "new_data")

            self.assertRegex(sql("SHOW server_version"), r"^15\.")
            with demo.writing("upgrade to PostgreSQL 17"):
                ctl("upgrade-postgres", "demo", "--to", "17", "--force")
            await_backup(demo, "new_data", after=restored["id"])
            with demo.writing("replace the upgraded pods, and add one"):
                demo.helm(replicas=3, podAnnotations={"replace": "all"})
                demo.healthy()
            self.assertRegex(sql("SHOW server_version"), r"^17\.")
            demo.edit_config("postgresql.parameters.work_mem=7MB")
            until("the setting applies", lambda: sql("SHOW work_mem") == "7MB")
            self.assertIn("Success", ctl("restore", "demo", "--rehearse"))
            rows = demo.rows

        with Installation("recovery") as demo:
            claim = demo.create_repository(repository)
            demo.helm(replicas=2, backup=claim, recovery=claim | {"reuseRepository": True})
            demo.healthy()
            demo.rows = rows
            demo.assert_no_row_lost(demo.client())
            self.assertEqual(demo.client().sql("SHOW work_mem"), "7MB")
            await_backup(demo, "first")

    def test_a_running_cluster_gains_scheduled_backups(self):
        with Installation("schedule") as demo:
            demo.helm(replicas=2, store="configmaps", networkPolicy={"enabled": True})
            demo.healthy()
            backup = demo.create_repository(demo.directory / "repository")
            with demo.writing("add backups"):
                demo.helm(backup=backup | {"schedule": "* * * * *"})
                demo.healthy()
                await_backup(demo, "schedule")
            self.assertRaisesRegex(Failed, "backup.schedule cannot be", demo.helm, backup=backup | {"schedule": "0 25 * * *"})
            self.assertEqual(await_policy(demo), {"schedule": "* * * * *", "retention_days": "7"})

            uids = demo.uids()
            policy = {"schedule": "", "fullSchedule": "0 0 29 2 *", "rehearsalSchedule": "0 1 29 2 *", "retentionDays": 30, "processes": 2}
            self.assertNotIn("bootstrap", demo.helm(backup=backup | policy))
            self.assertEqual(
                await_policy(demo),
                {"full_schedule": "0 0 29 2 *", "rehearsal_schedule": "0 1 29 2 *", "retention_days": "30", "processes": "2"},
            )
            demo.healthy()
            self.assertEqual(demo.uids(), uids)


class Handover(unittest.TestCase):
    def test_a_rolling_update_prefers_an_updated_pod(self):
        """Kubernetes replaces the highest ordinal first. If that pod is the leader, no updated pod exists yet."""
        with Installation("rolling") as demo:
            demo.helm()
            demo.make_leader("demo-0")
            for leader, changes in [("demo-0", 1), ("demo-1", 1), ("demo-2", 2)]:
                self.assertEqual(demo.healthy(), leader)
                self.assertEqual(leader_changes_in_update(demo, leader), changes)

    def test_updates_with_tls_and_configmaps_change_the_leader_once(self):
        with Installation("rolling-tls") as demo:
            demo.helm(store="configmaps", tls={"enabled": True})
            demo.make_leader("demo-1")
            self.assertEqual(leader_changes_in_update(demo, "demo-1"), 1)

    def test_asynchronous_replication_also_hands_over_once(self):
        with Installation("asynchronous") as demo:
            demo.helm()
            demo.make_leader("demo-1")
            demo.edit_config("synchronous_mode=false")
            self.assertEqual(leader_changes_in_update(demo, "demo-1", synchronous=False), 1)

    def test_scaling_to_one_removes_leader_and_standby(self):
        self.scale_to_one("scale-both", [("demo-2", "demo-1"), ("demo-1", "demo-2")])

    def test_scaling_to_one_keeps_leader_or_standby(self):
        self.scale_to_one("scale-one", [("demo-2", "demo-0"), ("demo-1", "demo-0"), ("demo-0", "demo-2"), ("demo-0", "demo-1")])

    def scale_to_one(self, namespace, roles):
        """Scales with Helm first, then with kubectl. With equal priorities, any pod can be the synchronous standby."""
        with Installation(namespace) as demo:
            demo.helm(config={"tags": {"sync_priority": 1, "failover_priority": 1}})
            for number, (leader, standby) in enumerate(roles):
                if number > 0:
                    demo.kubectl("scale", "statefulset/demo", "--replicas=3")
                demo.make_leader(leader)
                demo.make_synchronous(standby)
                with demo.writing(f"scale to 1 while {leader} leads and {standby} is synchronous"):
                    if number == 0:
                        demo.helm(replicas=1)
                    else:
                        demo.kubectl("scale", "statefulset/demo", "--replicas=1")
                    self.assertEqual(demo.healthy(), "demo-0")

    def test_a_deletion_waits_only_for_a_successor(self):
        with Installation("deletion") as demo:
            demo.helm()
            demo.make_leader("demo-0")
            for pod in ("demo-1", "demo-0"):
                with demo.writing(f"delete {pod}"):
                    self.assertLess(seconds_to_delete(demo, pod), HANDOVER_SECONDS / 2)
                    demo.healthy()
            self.assertEqual(demo.healthy(), "demo-1")

            # The preferred successor cascades, so it never becomes synchronous.
            demo.execute("demo-0", "sh", "-c", "echo 'tags: {replicatefrom: demo-2}' >/tmp/quorate.d/9.yml && kill -HUP 1")
            until("demo-2 is synchronous", lambda: demo.members("Sync Standby") == {"demo-2"})
            with demo.writing("delete the leader while the hook waits in vain"):
                seconds = seconds_to_delete(demo, "demo-1")
                self.assertTrue(HANDOVER_SECONDS <= seconds < HANDOVER_SECONDS + 15, seconds)
                until("demo-2 leads", lambda: demo.members("Leader") == {"demo-2"}, 15)


class Manifests(unittest.TestCase):
    def test_a_pod_starts_although_another_has_its_former_address(self):
        gate = {
            "name": "gate",
            "image": IMAGE,
            "args": ["sh", "-c", "while [ -e /data/hold ]; do sleep 0.2; done"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }
        manifest = (ROOT / "packaging/kubernetes/endpoints.yaml").read_text()
        with Installation("addresses", level="baseline") as demo:
            demo.apply(manifest.replace("      containers:\n", f"      initContainers: [{json.dumps(gate)}]\n      containers:\n"))
            primary = demo.healthy()
            rebooted, other = sorted(demo.pods().keys() - {primary})
            former, hold = demo.address(rebooted), demo.directory / rebooted / "hold"

            hold.touch()
            demo.power_off(rebooted)
            until("the pod has a new address", lambda: demo.address(rebooted) not in (None, former))
            # The CNI plugin assigns the address after this one next.
            Path("/var/lib/cni/networks/pods/last_reserved_ip.0").write_text(str(ipaddress.ip_address(former) - 1))
            demo.delete_pods(other)
            until("another agent has the former address", lambda: demo.address(other) == former and is_ready(demo.get("pod", other)))
            self.assertIn(f"//{former}:8008", demo.get("pod", rebooted)["metadata"]["annotations"]["status"])
            hold.unlink()
            demo.healthy()

    def test_endpoints_apply_over_the_released_manifest(self):
        self.apply_over("endpoints")

    def test_configmaps_apply_over_the_released_manifest(self):
        self.apply_over("configmaps")

    def apply_over(self, store):
        file = f"packaging/kubernetes/{store}.yaml"
        with Installation(f"released-{store}") as demo:
            demo.apply(run("git", "-C", ROOT, "show", f"{RELEASE}:{file}").replace("change-me", "changed"))
            demo.healthy()
            read_hba = "SELECT pg_read_file('pg_hba.conf')"
            passwords, hba = demo.secret(), demo.client().sql(read_hba)

            with demo.writing(f"apply over {RELEASE}"):
                demo.apply((ROOT / file).read_text().replace("change-me", "changed"))
                primary = demo.healthy()
            self.assertEqual((demo.secret(), demo.client().sql(read_hba)), (passwords, hba))
            self.assertEqual(reload_status(demo.address(primary), ""), 401)
            self.assertEqual(reload_status(demo.address(primary), "changed"), 202)
            self.assertIn("Leader", demo.execute(primary, "quoratectl", "list"))


if __name__ == "__main__":
    unittest.main()
