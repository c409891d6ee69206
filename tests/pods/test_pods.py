"""The chart and the generated manifests in real pods. Run them with `make test-pods`."""

import base64
import ipaddress
import json
import os
import re
import unittest
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from harness import IMAGE, ROOT, Failed, Installation, is_ready, run, until

# Each character has a meaning in YAML, SQL, a pgpass file or PgBouncer's user list.
AWKWARD = "!a: #'b\" \\$(c)"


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
                demo.delete_pods("--all")
                demo.healthy()

            demo.execute("demo-0", "quoratectl", "edit-config", "--force", "--pg", "temp_buffers=9MB")
            run("helm", "uninstall", "demo")
            until("the pods are gone", lambda: not demo.pods())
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
        self.apply_over("04f14ec", "endpoints")

    def test_configmaps_apply_over_the_released_manifest(self):
        self.apply_over("df3a144", "configmaps")

    def apply_over(self, release, store):
        """The old pods also run the current program; `make test-compat` covers mixed versions."""
        file = f"packaging/kubernetes/{store}.yaml"
        released = run("git", "-C", ROOT, "show", f"{release}:{file}")
        with Installation(f"released-{store}", level="baseline") as demo:
            demo.apply(re.sub(r"image: quorate:\S+", f"image: {IMAGE}", released).replace("change-me", "changed"))
            demo.healthy(synchronous=False)
            read_hba = "SELECT pg_read_file('pg_hba.conf')"
            passwords, hba = demo.secret(), demo.client().sql(read_hba)

            demo.enforce("restricted")
            with demo.writing(f"apply over {release}"):
                demo.apply((ROOT / file).read_text().replace("change-me", "changed"))
                primary = demo.healthy(synchronous=False)
            self.assertEqual((demo.secret(), demo.client().sql(read_hba)), ({**passwords, "restapi": "changed"}, hba))
            self.assertEqual(reload_status(demo.address(primary), ""), 401)
            self.assertEqual(reload_status(demo.address(primary), "changed"), 202)
            self.assertIn("Leader", demo.execute(primary, "quoratectl", "list"))


if __name__ == "__main__":
    unittest.main()
