// Seven bad days, on a desktop and on a phone: the headline, its colour, and its advice.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { renameSync } from 'node:fs';
import { after } from 'node:test';
import { DESKTOP, PHONE, audit, origins, shoot, step, visitor } from './browser.mjs';
import { ask, cli, guest, json, lab, launch, untilIdle, untilProtected } from './lab.mjs';

const COLOURS = { red: 'rgb(189, 33, 48)', amber: 'rgb(154, 91, 0)', violet: 'rgb(90, 63, 199)' };
const SMALL = '--vcpus 1 --memory 128M --wait=agent';

const browser = await launch();
const page = await visitor(browser);
after(() => browser.close());

const onHost = async (host, script) =>
  execFileSync('nsenter', ['-t', await ask('pid', host), '-m', 'bash', '-ec', script]);

async function logIn(who, host) {
  await who.goto((await cli('login --web')).replace(/^https:\/\/[^/]+/, origins[host]));
  await who.sees('The cluster tolerates a host failure.');
}

async function check(day, who, headline, colour, ...advice) {
  const verdict = who.locator('.verdict');
  const title = verdict.getByRole('heading', { level: 1 }).getByText(headline);
  await title.waitFor();
  for (const text of advice) await verdict.getByText(text).first().waitFor();
  for (const [suffix, size] of Object.entries({ '-phone': PHONE, '': DESKTOP })) {
    await who.setViewportSize(size);
    await audit(who);
    assert.equal(await title.evaluate((it) => getComputedStyle(it).color), COLOURS[colour]);
    const { y, height } = await verdict.boundingBox();
    assert(y + height < size.height, `${day}: the advice does not fit on the screen`);
    assert.equal(await verdict.getByText('New VM').count(), 0, 'a new VM is not the next thing to do');
    await shoot(who, `day-${day}${suffix}`);
  }
}

async function dismiss(who) {
  for (const button of (await who.getByRole('button', { name: 'Dismiss' }).all()).reverse()) await button.click();
}

let pool;

step('all is well', async () => {
  pool = (await json('pool list')).find(({ host }) => host === 'h2').directory.replace(/default$/, 'ssd');
  await onHost(1, `mkdir ${pool}; mount -t tmpfs -o size=8g,mode=755 ssd ${pool}`);
  await cli('pool add ssd --host h2');
  for (const [name, host] of Object.entries({ home: 'h1', dns: 'h2', wiki: 'h3' }))
    await cli(`vm create ${name} ${SMALL} --disk pool=default,size=16M --replicas 2 --prefer-host ${host}`, {
      more: lab.micro,
    });
  await cli(`vm create photos ${SMALL} --disk pool=ssd,size=1G --replicas 1 --ha off`, { more: lab.micro });
  for (const name of ['home', 'dns', 'wiki']) await untilProtected(name);
  await logIn(page, 2);
  await page.sees('All 4 VMs running.');
  assert.equal(await page.locator('.verdict.good .primary').count(), 1);
});

step('a pool is full', async () => {
  await onHost(1, `fallocate -l 256M ${pool}/filler; mount -o remount,size=272m ${pool}`);
  await check(
    'full-pool',
    page,
    'A storage pool is full. 3 of 4 VMs running.',
    'red',
    /VM photos .*Free up space/,
    /ssd on h2 is low on space/,
  );
  await onHost(1, `rm ${pool}/filler; mount -o remount,size=8g ${pool}`);
  await page.sees('All 4 VMs running. The cluster tolerates a host failure.');
});

step('a copy is damaged', async () => {
  await guest('photos', 'dd if=/dev/urandom of=/dev/vda bs=1M count=4 conv=fsync');
  await cli('vm snapshot create photos one');
  await cli('vm scrub photos');
  await onHost(
    1,
    `read -r _ _ offset file <<<$(qemu-img map -U --start-offset 2M --max-length 512 $(ls ${pool}/* | grep -E '\\.[0-9a-f-]{36}$') | tail -1)
    head -c 64 /dev/zero | dd of=$file bs=1 seek=$((offset)) conv=notrunc,fsync status=none`,
  );
  await assert.rejects(cli('vm scrub photos'), /damaged/);
  await check('damage', page, 'VM photos has a damaged disk.', 'red', /No intact copy/);
  await page.opens('photos', 'Snapshots');
  await page.begins('Accept the damage…');
  await page.confirmsWith('photos', 'Accept');
  await page.opensView('Overview');
  await page.sees('All 4 VMs running. The cluster tolerates a host failure.');
  await untilIdle();
  await cli('vm scrub photos');
  await cli('vm delete photos --force --yes');
  await page.sees('All 3 VMs running. The cluster tolerates a host failure.');
});

step('backups fail', async () => {
  const { key } = await json(`backup target add nas ${lab.directory}/nas`);
  await cli('backup target confirm nas', { input: `${key}\n` });
  renameSync(`${lab.directory}/nas`, `${lab.directory}/unmounted`);
  await cli('backup plan set nightly --no-test');
  await check(
    'backups',
    page,
    'Backups are failing. All 3 VMs running.',
    'amber',
    /backup of VM \w+ to nas is failing.* This also affects \w+ and \w+/,
  );
  await page.getByRole('region', { name: 'Backed up' }).getByText('Backups are failing').waitFor();
  await cli('backup plan delete nightly');
  await untilIdle();
  await cli('backup target remove nas --yes');
  await page.sees('The cluster tolerates a host failure.');
  await dismiss(page);
});

step('a host is rebooted on request', async () => {
  await cli('host reboot h1 --yes --no-wait');
  await ask('obey', 0, 'reboot');
  await check('reboot', page, 'Host h1 is rebooting. All 3 VMs running.', 'violet', 'Nothing has failed');
  await page.getByRole('region', { name: 'Protected' }).getByText('Failover is on hold until h1 is back').waitFor();
  await ask('power-on', 0);
  await untilIdle();
  await page.sees('All 3 VMs running. The cluster tolerates a host failure.');
  await page.getByRole('region', { name: 'Host h1' }).getByRole('link', { name: 'home' }).waitFor();
  await untilProtected('home');
});

step('a page loses its server, whose host is dead', async () => {
  const stranded = await visitor(browser);
  await logIn(stranded, 0);
  await dismiss(stranded);
  // As a browser does that has never accepted their certificates.
  for (const origin of origins.slice(1)) await stranded.route(`${origin}/**`, (route) => route.abort());
  await ask('power-cut', 0);
  await check('lost-server', stranded, 'h1 is not responding.', 'red', 'What you see in grey is from', 'Try h2');
  assert.equal(await stranded.locator('.view').evaluate((it) => getComputedStyle(it).filter), 'grayscale(1)');
  await stranded.close();
  await check(
    'dead-host',
    page,
    'Host h1 is offline. All 3 VMs running.',
    'red',
    /VM home has failed over.*Check the power and the network of h1/,
  );
  assert.equal((await json('host list'))[0].vms, 0);
  await page.opensView('Storage');
  await page.sees('What to do');
  await page.opensView('Overview');
});

step('the majority is lost', async () => {
  await page.goto((await cli('login --web')).replace(/^https:\/\/[^/]+/, origins[1]));
  await page.sees('Host h1 is offline.');
  await dismiss(page);
  await ask('power-cut', 2);
  const headline = 'Only 1 of 3 hosts is reachable. The cluster has no majority (quorum).';
  await check('no-quorum', page, headline, 'red', 'Check the power and the network of h1 and h3', /^Frozen .*dns/);
  await page.getByRole('region', { name: 'Host h2' }).getByText('on, but without a majority').waitFor();
  await page.getByRole('region', { name: 'Host h3' }).getByText('offline').waitFor();
  await page.row('dns').getByText('frozen', { exact: true }).waitFor();
  assert.equal(await page.getByText(/Continue on|New VM/).count(), 0);
});
