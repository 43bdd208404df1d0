"""Helpers that several browser tests share."""


async def wait_for(page, condition):
    await page.wait_for_function(condition, polling=20, timeout=60_000)
