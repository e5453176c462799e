// The first screen of a healthy cluster. With PLASMAVMC_SCREENSHOTS=1, it renews the picture of the README.
import assert from 'node:assert/strict';
import { WITHIN_MS, cli, lab, launch } from './lab.mjs';

const VMS = {
  gitea: [1, '1G'],
  jellyfin: [2, '2G'],
  nextcloud: [2, '4G'],
  pihole: [1, '1G'],
  postgres: [2, '2G'],
};

for (const [name, [vcpus, memory]] of Object.entries(VMS)) {
  const hardware = `--vcpus ${vcpus} --memory ${memory} --disk pool=default,size=1G --replicas 2 --nic network=private`;
  await cli(`vm create ${name} ${hardware} --wait=agent`, { more: lab.micro });
}
const browser = await launch();
const page = await browser.newPage({ viewport: { width: 1100, height: 720 }, locale: 'en-GB' });
page.setDefaultTimeout(WITHIN_MS);
await page.goto(await cli('login --web'));
const count = Object.keys(VMS).length;
await page
  .getByText('in sync')
  .nth(count - 1)
  .waitFor();
await page
  .getByText(/% of \d+ GiB/)
  .nth(count - 1)
  .waitFor();
const verdict = page.getByText(`All ${count} VMs running. The cluster tolerates a host failure.`);
await verdict.waitFor();
const height = await page.evaluate(() => document.querySelector('main').getBoundingClientRect().bottom);
const directory = process.env.PLASMAVMC_SCREENSHOTS ? '../docs/images' : lab.directory;
await page.screenshot({ path: `${directory}/overview.png`, clip: { x: 0, y: 0, ...page.viewportSize(), height } });
assert(await verdict.isVisible(), 'the cluster did not stay healthy');
await browser.close();
