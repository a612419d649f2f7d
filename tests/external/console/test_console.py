"""Drives the console in headless Chromium: under load, during failures and with 100,000 regions.

Throughout, a page may log no error and make no request to another host.
"""

import concurrent.futures
import http.server
import multiprocessing
import pathlib
import statistics
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import expect, sync_playwright

import install
from protocol import MAX_WAIT_S, ManyRegions, Nodes, Placement, eventually, get

MARKUP = "<img src=x onerror=alert(1)>"
REGIONS = 100_000
CONSOLES = 100
DESKTOP = {"width": 1280, "height": 860}
PHONE = {"width": 375, "height": 760}
HIDDEN_CELLS = """[...document.querySelectorAll("td:not(details:not([open]) td)")].filter((cell) => {
    const [box, frame] = [cell, cell.closest(".scroll")].map((it) => it.getBoundingClientRect());
    return cell.textContent && (!box.width || box.right > frame.right + 1);
}).map((cell) => cell.dataset.label)"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    expect.set_options(timeout=MAX_WAIT_S * 1_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=install.chromium())
        yield browser
        browser.close()


@pytest.fixture
def screenshots(pytestconfig: pytest.Config) -> Any:
    return pytestconfig.getoption("--screenshots")


class Console:
    """One tab."""

    def __init__(self, browser: Any, address: str, screenshots: pathlib.Path | None) -> None:
        self.base, self.screenshots = f"http://{address}/", screenshots
        self.tab = browser.new_page(viewport=DESKTOP)
        self.main = self.tab.locator("main")
        self.faults: list[str] = []
        self.tab.on("console", lambda message: self.faults.append(message.text))
        self.tab.on("pageerror", lambda error: self.faults.append(str(error)))
        self.tab.on("request", self.on_request)

    def on_request(self, request: Any) -> None:
        if not request.url.startswith(self.base) or request.method != "GET":
            self.faults.append(f"{request.method} {request.url}")

    def show(self, view: str, *texts: str) -> None:
        self.tab.goto(f"{self.base}#/{view}")
        self.shows(*texts)

    def shows(self, *texts: str) -> None:
        for text in texts:
            expect(self.main).to_contain_text(text)
        assert self.main.locator("img").count() == 0, "text has become markup"
        for junk in ["undefined", "NaN", "[object", "\x1b"]:
            assert junk not in self.main.inner_text(), self.main.inner_text()
        assert not self.faults, self.faults

    def check_layout(self, name: str) -> None:
        """Nothing is wider than the window and no cell is hidden, in light and dark and on a phone."""
        for size, scheme, suffix in [(PHONE, "dark", "phone"), (DESKTOP, "light", "light")]:
            self.tab.set_viewport_size(size)
            self.tab.emulate_media(color_scheme=scheme)
            self.tab.evaluate("new Promise((r) => requestAnimationFrame(() => setTimeout(r, 50)))")
            assert self.tab.evaluate("document.documentElement.scrollWidth") <= size["width"], name
            assert not (hidden := self.tab.evaluate(HIDDEN_CELLS)), (name, size, hidden)
            if self.screenshots:
                self.tab.screenshot(path=self.screenshots / f"{name}-{suffix}.png", full_page=True)

    def close(self) -> None:
        assert not self.faults, self.faults
        self.tab.close()


def hold_back_transactions(nodes: Nodes) -> None:
    """Sets a barrier and leaves a lock, both with markup in their names."""
    placement, key = Placement(nodes), MARKUP.encode() + b"\x1b[31m"
    now = int(nodes.run("placement", "tso")["timestamp"])
    placement.call("SetGCBarrier", barrier_id=MARKUP, barrier_ts=now, ttl_seconds=3_600)

    def lock() -> bool:
        found = placement.call("GetRegion", region_key=key)
        address = placement.call("GetStore", store_id=found.leader.store_id).store.address
        context = {"region_id": found.region.id, "region_epoch": found.region.region_epoch}
        request = nodes.kv.PrewriteRequest(
            context={**context, "peer": found.leader},
            mutations=[{"key": key, "value": b"secret"}],
            primary_lock=key,
            start_version=now,
            lock_ttl=600_000,
        )
        prewrite = nodes.channel(address).unary_unary("/tikvpb.Tikv/KvPrewrite")
        return not nodes.kv.PrewriteResponse.FromString(
            prewrite(request.SerializeToString())
        ).HasField("region_error")

    eventually("a key is locked", lock)


class OtherSite(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\nAnother site")


def post_from_another_site(browser: Any, nodes: Nodes) -> None:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), OtherSite) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        tab, url = browser.new_page(), f"http://{nodes.addresses[0]}/pd/api/v1/config"
        tab.goto(f"http://127.0.0.1:{site.server_port}/")
        post = "(url) => fetch(url, {method: 'POST', mode: 'no-cors', body: '{\"max-replicas\":1}'})"
        with tab.expect_response(url) as response:
            tab.evaluate(post, url)
        assert response.value.status == 403
        tab.close()
        site.shutdown()
    assert get(nodes.addresses[0], "/pd/api/v1/config/replicate")["max-replicas"] == 3


def use_keyboard(console: Console) -> None:
    keys = console.tab.keyboard
    console.show("", "Throughput")
    console.tab.locator("esker-chart").first.focus()
    keys.press("ArrowLeft")
    expect(console.tab.locator(".tooltip")).to_contain_text("Reads")
    keys.press("4")
    console.tab.locator("esker-heat").focus()
    keys.press("ArrowDown")
    expect(console.tab.locator(".tooltip")).to_contain_text("Up to")
    keys.press("/")
    keys.type("user5")
    keys.press("Enter")
    console.shows("Matches", "raw key")
    expect(console.tab.locator("#search")).to_be_focused()
    keys.press("Escape")
    expect(console.main).to_be_focused()
    console.check_layout("matches")
    keys.press("/")
    keys.press("Tab")
    expect(console.main.locator("a.id").first).to_be_focused()
    keys.press("Enter")
    console.shows("Key range", "Leader")


def test_failures(browser: Any, launch: Any, screenshots: pathlib.Path | None) -> None:
    """Three members with stores, and a fourth node that has only a store and serves the console."""
    with launch(Nodes, nodes=4) as nodes:
        nodes.start_all(lambda index: ["--labels", f"zone={'abcd'[index]}"])
        entry = nodes.addresses[3]

        def is_whole() -> bool:
            status = get(entry, "/console/api/status")
            return not status["problems"] or all(
                problem["kind"] == "disk_low" for problem in status["problems"]
            )

        eventually("the cluster is whole", is_whole)
        console = Console(browser, entry, screenshots)
        console.show("heat", "Requests by key range")
        console.show("transactions", "No locks", "No barriers")
        keys = [MARKUP + "\\x1B[31m", *(f"user{digit}" for digit in range(1, 10))]
        region = get(entry, "/console/api/regions")["regions"][0]["id"]
        nodes.run("region", "split", str(region), *(f"--key={key}" for key in keys))
        hold_back_transactions(nodes)
        load = ["--workload", "b", "--records", "2000", "--threads", "2", "--seconds", "600"]
        ycsb = nodes.ycsb(*load)
        post_from_another_site(browser, nodes)

        console.show("", "The cluster is healthy: 4 stores serve")
        expect(console.tab.locator("esker-chart .read .area").first).not_to_have_attribute("d", "")
        console.show("heat", "Hottest ranges")
        views = {
            "overview": ("", "reads,"),
            "stores": ("stores", "placement-3"),
            "regions": ("regions", f"{MARKUP}\\x1B[31m"),
            "region": (f"region?id={region}", "Committed"),
            "heat": ("heat", "Hottest ranges"),
            "placement": ("placement", "Success"),
            "transactions": ("transactions", f"{MARKUP}\\x1B[31m"),
        }
        for name, (view, text) in views.items():
            console.show(view, text)
            console.check_layout(f"load-{name}")
        assert "secret" not in str(get(entry, "/console/api/transactions"))
        console.show(f"regions?key={'k' * 10_000}", "Matches", "raw key")
        use_keyboard(console)
        ycsb.kill()

        # A follower dies first, so that the views go on.
        members = get(entry, "/console/api/status")["members"]
        followers = [nodes.addresses.index(it["address"]) for it in members if not it["leads"]]
        nodes.kill(followers[0])
        console.show("", "The cluster is degraded", "does not respond", "esker store remove")
        for name, (view, _) in views.items():
            console.show(view, "The cluster is degraded")
            expect(console.main.locator(".loading")).to_have_count(0)
            console.check_layout(f"degraded-{name}")
        console.show("regions", "Need attention", "Under-replicated")
        console.close()

        nodes.kill(followers[1])
        eventually("the quorum is lost", lambda: not get(entry, "/console/api/status")["regions"])
        console = Console(browser, entry, screenshots)
        for name, (view, _) in views.items():
            console.show(view, "placement has no quorum, because 1 of 3 members responds")
            console.check_layout(f"unavailable-{name}")
        console.show("", "esker placement recover", "of this node alone")

        nodes.kill(3)
        expect(console.main).to_contain_text("This node does not respond")
        console.check_layout("offline")
        console.tab.close()


def test_hot_ranges(browser: Any, launch: Any, screenshots: pathlib.Path | None) -> None:
    """One transactional key is read, among boundaries that are longer than what is shown."""
    with launch(Nodes, nodes=1) as nodes:
        nodes.start_all(lambda _: [])
        address = nodes.addresses[0]

        def region_of(key: str) -> int:
            found = get(address, f"/console/api/regions?key={key}")
            return int(found["matches"][found["matched_as"].index("txn")]["id"])

        eventually("a region is known", lambda: get(address, "/console/api/regions")["regions"])
        keys = ["a", "txn/" + "k" * 120 + "1", "txn/" + "k" * 120 + "2", "z"]
        nodes.run("region", "split", str(region_of("a")), "--txn", *(f"--key={k}" for k in keys))
        eventually("the parts are known", lambda: region_of("txn/user") != region_of("z"))
        hot = region_of("txn/user")
        load = ["--mode", "txn", "--workload", "c", "--records", "1", "--threads", "1"]
        ycsb = nodes.ycsb(*load, "--seconds", "600")
        console = Console(browser, address, screenshots)
        title = console.main.locator("h1")
        console.show("heat", "Hottest ranges", "kkk2")
        console.check_layout("hot-heat")
        console.main.get_by_role("link", name="Show").first.click()
        expect(title).to_have_text(f"Region {hot}")
        console.shows("Average over")

        ycsb.kill()
        console.show("heat", "Requests by key range")
        expect(console.main).not_to_contain_text("Hottest ranges")
        figure = console.tab.locator("esker-heat")
        figure.focus()
        console.tab.keyboard.press("ArrowDown")
        cell = figure.locator(".frame").bounding_box()
        console.tab.keyboard.press("Enter")
        expect(title).to_have_text(f"Region {hot}")
        console.show("heat", "Requests by key range")
        console.tab.mouse.click(cell["x"] + 2, cell["y"] + cell["height"] / 2)
        expect(title).to_have_text(f"Region {hot}")

        console.show(f"regions?from={hot}", "3 of 6 regions")
        console.show("transactions", "Collection has not begun")
        refresh_with_other_views(console, address)
        console.close()


def refresh_with_other_views(console: Console, address: str) -> None:
    """Serves the page changed copies of real views, for states that last only moments."""
    listing, status = (get(address, f"/console/api/{view}") for view in ["regions", "status"])
    console.tab.route("**/api/regions?*", lambda route: route.fulfill(json=listing))
    console.tab.route("**/api/status", lambda route: route.fulfill(json=status))
    regions = listing["regions"][:3]
    listing.update(busiest=regions, faulty=[])
    console.show("regions", "Busiest")
    busiest = console.main.locator("[data-key=Busiest] a.id")
    busiest.last.focus()
    steps: list[tuple[list[int], list[Any]]] = [([2, 0, 1], regions), ([1, 0, 2], []), ([0, 1], [])]
    for order, faulty in steps:
        listing.update(busiest=[regions[at] for at in order], faulty=faulty)
        expect(busiest).to_have_text([str(regions[at]["id"]) for at in order])
        expect(console.tab.locator(":focus")).to_have_text(str(regions[2]["id"]))

    status["regions"].update(total=0, holes=1, under_replicated=0)
    status["disks"] = [{"stores": [1, 2, 3], "capacity": 252 << 30, "available": 63 << 30}]
    console.show("", "Not all have reported", "63 GiB free of 252 GiB on 1 disk", "Stores 1, 2, 3")
    blocked = {"severity": "warning", "kind": "drain_blocked", "message": "store 3 cannot"}
    status["problems"] = [blocked]
    console.show("placement", "No operator runs", "Store 3 cannot")


def poll_as_consoles(address: str, seconds: int) -> None:
    """Each console has a search of its own, so that they share only the status."""

    def poll(number: int) -> None:
        time.sleep(2.5 * number / CONSOLES)
        for _ in range(int(seconds / 2.5)):
            assert get(address, "/console/api/status")["regions"]["total"] == REGIONS
            assert get(address, f"/console/api/regions?key=user{number * 997:08}")["matches"]
            time.sleep(2.5)

    with concurrent.futures.ThreadPoolExecutor(CONSOLES) as pool:
        list(pool.map(poll, range(CONSOLES)))


def opening_ms(console: Console, view: str, text: str) -> int:
    """The time from the navigation, with empty caches, until a frame has shown `text`."""
    console.tab.add_init_script(f"""
        window.opened = new Promise((resolve) => new MutationObserver(() => {{
            if (document.body?.textContent.includes("{text}"))
                requestAnimationFrame(() => setTimeout(() => resolve(performance.now())));
        }}).observe(document, {{childList: true, subtree: true, characterData: true}}))""")
    console.show(view, text)
    took: float = console.tab.evaluate("window.opened")
    console.close()
    return round(took)


def test_scale(browser: Any, launch: Any, screenshots: pathlib.Path | None) -> None:
    with launch(Nodes, nodes=1) as nodes:
        nodes.start_all(lambda _: ["--roles", "placement"])
        address = nodes.addresses[0]
        many = ManyRegions(nodes, REGIONS, MARKUP)
        for index in range(REGIONS):
            many.report_region(index)

        def is_reported() -> bool:
            for store in many.stores:
                many.report_store(store)
            return bool(get(address, "/pd/api/v1/regions/count")["count"] == REGIONS)

        eventually("all regions are reported", is_reported)
        many.report_region(54_321, requests=20_000)
        for view, text in [("", "100,000"), ("regions", "user00000049")]:
            opened = [opening_ms(Console(browser, address, None), view, text) for _ in range(3)]
            print(f"console: {view or 'overview'} opens with {REGIONS} regions in {opened} ms")
            assert statistics.median(opened) < 1_000
        assert len(get(address, "/console/api/regions?limit=1000000000")["regions"]) == 500

        def heartbeat_ms() -> float:
            time.sleep(0.01)
            began = time.monotonic()
            many.report_store(many.stores[0])
            return (time.monotonic() - began) * 1e3

        alone, beside = [heartbeat_ms() for _ in range(200)], []
        consoles = multiprocessing.get_context("spawn").Process(
            target=poll_as_consoles, args=(address, 5)
        )
        consoles.start()
        while consoles.is_alive():
            beside.append(heartbeat_ms())
        assert consoles.exitcode == 0
        for name, times in [("no console", alone), (f"{CONSOLES} consoles", beside)]:
            median, p99 = statistics.median(times), statistics.quantiles(times, n=100)[-1]
            print(f"console: a heartbeat beside {name}: median {median:.1f} ms, p99 {p99:.1f} ms")
        assert statistics.median(beside) < statistics.median(alone) + 5

        assert is_reported()
        console = Console(browser, address, screenshots)
        for name, view, text in [
            ("stores", "stores", f"zone={MARKUP}"),
            ("search", "regions?key=user00077777x", "user00077778"),
            ("heat", "heat", "user00054321"),
        ]:
            console.show(view, text)
            console.check_layout(f"scale-{name}")
        console.close()
